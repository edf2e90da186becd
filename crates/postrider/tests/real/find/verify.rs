//! `postrider verify`, with the privileges of `find` and `inbox list`.

mod described;
mod slips;
mod strict;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testenv::consumer::{Queue, QueueKind};
use testenv::relay::Program;
use testenv::{Scope, Source, Sql, eventually};

use super::{emit, operator};
use crate::support::{BINARY, LIMIT, TestEnv, command, expect};

/// Installs the inbox in the database of `scope`, and lets the operator of `env` read it.
async fn inbox(env: &TestEnv, scope: &Scope) -> Result<Sql> {
    expect(&env.admin.clone().set("postgres.url", scope.admin_url()), "init --inbox", 0).await?;
    let (sql, role) = (scope.connect().await?, env.scope.named("operator"));
    sql.batch_execute(&format!(
        "grant usage on schema postrider to {role}; grant select on postrider.inbox, postrider.inbox_deferred to {role}"
    ))
    .await?;
    Ok(sql)
}

/// Handles the messages of a queue as the consumer `billing`. They must be exactly those with these ids.
async fn consume(queue: &Queue, inbox: &Sql, ids: &[&String]) -> Result<()> {
    let mut received = Vec::new();
    for _ in ids {
        let id = queue.wait_take(LIMIT).await?.message_id().to_owned();
        inbox.execute("select postrider.inbox_claim('billing', $1)", &[&id]).await?;
        received.push(id);
    }
    ensure!(ids.iter().all(|id| received.contains(id)), "expected {ids:?}, but received {received:?}");
    ensure!(queue.take().await?.is_none(), "expected only {ids:?}");
    Ok(())
}

/// Waits for the counts `handled`, `waiting`, `missing` and `unknown`. An open transaction of another test can keep a
/// delivered event waiting.
async fn wait_counts(program: &Program, args: &str, counts: [u64; 4]) -> Result<Value> {
    let mut report = Value::Null;
    let waited = eventually(format!("verify {args} to count {counts:?}"), LIMIT, async || {
        let output = command(program, &format!("verify --consumer billing --json {args}")).await?;
        report = serde_json::from_str(&output.stdout).with_context(|| output.to_string())?;
        ensure!(
            output.code == Some(i32::from(report["missing"] != 0 || report["unproven"] != 0)),
            "{output}"
        );
        Ok((["handled", "waiting", "missing", "unknown"].map(|key| &report[key])
            == counts.map(Value::from).each_ref())
        .then_some(()))
    });
    waited.await.with_context(|| format!("found {report:#}"))?;
    Ok(report)
}

fn missing_ids(report: &Value) -> Vec<&str> {
    report["events"].as_array().into_iter().flatten().filter_map(|event| event["id"].as_str()).collect()
}

/// Runs the printed command, which must send every missing event. It fails if other events are unproven.
async fn repair(program: &Program, report: &Value) -> Result<()> {
    let [step]: [String; 1] = serde_json::from_value(report["next_steps"].clone())?;
    let words = shlex::split(&step).context("split the command")?;
    let output = program.output(&words[1..].iter().map(String::as_str).collect::<Vec<_>>()).await?;
    ensure!(
        output.stdout.contains(&format!("\nreplayed {} event", report["missing"]))
            && output.code == Some(i32::from(report["unproven"] != 0)),
        "{step}: {output}"
    );
    Ok(())
}

#[tokio::test]
async fn lost_events_are_found_and_the_printed_replay_repairs_them() -> Result<()> {
    tokio::try_join!(Box::pin(lose_events(Source::Wal)), Box::pin(lose_events(Source::Polling))).map(drop)
}

async fn lose_events(source: Source) -> Result<()> {
    let mut env = TestEnv::connect(
        testenv::TestEnv::with_source(Scope::shared("verify").await?, BINARY, source).await?,
    )
    .await?;
    env.set("recover.auto", "false");
    let (operator, consumer) = (operator(&env).await?, Scope::shared("verify inbox").await?);
    let inbox = inbox(&env, &consumer).await?;
    let operator = operator
        .env("POSTRIDER_INBOX_URL", consumer.postgres_url(&env.scope.named("operator"), "relay-secret"));
    let other =
        Queue::bound(&env.scope.amqp_url(), &env.scope.named("other"), QueueKind::Classic, env.name())
            .await?;
    let args = format!("--queue {} --bind order.* --until now", env.queue.name());
    let mut relay = env.start_relay().await?;

    let purged = emit(&env, "1", "placed", "").await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;
    consume(&env.queue, &inbox, &[&emit(&env, "2", "placed", "").await?]).await?;
    env.queue.unbind(env.name(), "#").await?;
    let unbound = emit(&env, "3", "placed", "").await?;
    env.execute("select postrider.emit('invoice', '3', 'placed', '{}')").await?;
    let report = wait_counts(&operator, &args, [1, 0, 2, 0]).await?;
    assert_eq!(missing_ids(&report), [&purged, &unbound]);
    assert_eq!(report["queue"], json!({"messages": 0, "parked": 0}));
    repair(&operator, &report).await?;
    let (page, remarks) = expect(&operator, &format!("verify --consumer billing {args}"), 1).await?;
    assert!(
        page.contains("\nmissing         2   between 20") && page.contains("\nqueue           2 "),
        "{page}"
    );
    assert!(
        page.contains(&format!(
            "\nnext: postrider verify --repair --consumer billing --queue {} ",
            env.queue.name()
        )),
        "{page}"
    );
    assert!(remarks.contains("still in the queue") && !remarks.contains("POSTRIDER_INBOX_URL"), "{remarks}");
    consume(&env.queue, &inbox, &[&purged, &unbound]).await?;

    relay.expect_drain().await?;
    let skipped = emit(&env, "4", "placed", "").await?;
    wait_counts(&operator, &args, [3, 1, 0, 0]).await?;
    if source == Source::Wal {
        expect(&env.admin, "slot advance --to end --yes", 0).await?;
        let report = wait_counts(&operator, &args, [3, 0, 1, 0]).await?;
        assert_eq!(missing_ids(&report), [&skipped]);
        let mut relay = env.start_relay().await?;
        repair(&operator, &report).await?;
        consume(&env.queue, &inbox, &[&skipped]).await?;
        assert_eq!(wait_counts(&operator, &args, [4, 0, 0, 0]).await?["next_steps"], json!([]));
        relay.expect_drain().await?;

        // Only the first of these two rows is in the gap.
        let name = env.name();
        env.execute(&format!("alter publication {name} drop table postrider.outbox")).await?;
        let in_gap = emit(&env, "5", "placed", "").await?;
        env.execute(&format!("alter publication {name} add table postrider.outbox")).await?;
        env.start_relay().await?.expect_drain().await?;
        emit(&env, "6", "placed", "").await?;
        assert_eq!(missing_ids(&wait_counts(&operator, &args, [4, 1, 1, 0]).await?), [&in_gap]);
    }
    other.delete().await
}

#[tokio::test]
async fn events_that_wait_are_withdrawn_or_may_be_pruned_are_not_missing() -> Result<()> {
    const LONG_AGO: &str = ", occurred_at => now() - interval '30 days'";
    let env = TestEnv::new("verify states").await?;
    let operator = operator(&env).await?;
    let refusal = async |program: &Program, why: &str| {
        let (printed, stderr) = expect(program, "verify --consumer billing", 2).await?;
        ensure!(printed.is_empty() && stderr.contains(why), "{printed}{stderr}");
        Ok(())
    };
    refusal(&operator, "has no inbox").await?;
    let inbox = inbox(&env, &env.scope).await?;
    inbox.batch_execute("select postrider.inbox_claim('another', 'E-1')").await?;
    refusal(&operator, "has never seen the consumer").await?;

    let bad = r#", headers => '{"nested": []}'"#;
    let handled = emit(&env, "1", "placed", "").await?;
    let deferred = emit(&env, "2", "placed", "").await?;
    let failed = emit(&env, "3", "placed", "").await?;
    let old = emit(&env, "4", "placed", LONG_AGO).await?;
    env.execute(&format!(
        "update postrider.outbox set insert_order = extract(epoch from occurred_at) * 1e6 where id = '{old}'"
    ))
    .await?;
    emit(&env, "5", "placed", bad).await?;
    let discarded = emit(&env, "6", "placed", bad).await?;
    let fired = emit(&env, "7", "reminder", &format!("{LONG_AGO}, due_at => now() + '200 ms'")).await?;
    emit(&env, "8", "reminder", &format!("{LONG_AGO}, due_at => now() + '1 day'")).await?;
    env.execute(
        "select postrider.cancel(postrider.emit('order', '9', 'reminder', '{}', due_at => now() + '1 day')::text)",
    )
    .await?;
    env.execute(&format!(
        "select postrider.inbox_claim('billing', '{handled}', 'shop'), postrider.inbox_claim('another', '{old}'),
           postrider.inbox_record_failure('billing', '{handled}', 'timeout'),
           postrider.inbox_record_failure('billing', '{failed}', 'timeout', 'till'),
           postrider.inbox_defer('billing', '{deferred}', '', '', '1 day', 'failed', 'timeout')"
    ))
    .await?;
    let mut relay = env.start_relay().await?;
    env.wait_messages([&old, &fired]).await?;
    env.wait_acknowledged().await?;
    expect(&operator, &format!("quarantine discard --id {discarded} --yes"), 0).await?;

    // The timers count from their due times, so only the old event is beyond the duplicate window.
    assert_eq!(missing_ids(&wait_counts(&operator, "--until 9999-01-01", [1, 4, 1, 1]).await?), [&fired]);
    let (page, _) = expect(&operator, "verify --consumer billing --until now --type placed", 1).await?;
    assert!(
        page.contains("3   1 deferred, 1 failed, 1 quarantined\n") && page.contains("1 possibly pruned"),
        "{page}"
    );
    // An even older row shows that it was not pruned. The other events are too recent for the default of --until.
    env.execute(
        "insert into postrider.inbox (consumer, message_id, status, completed_at)
         values ('billing', 'E-1', 'completed', now() - interval '31 days')",
    )
    .await?;
    assert_eq!(missing_ids(&wait_counts(&operator, "--all", [0, 0, 1, 0]).await?), [&old]);
    // With a window that the operator cannot read, anything before the oldest row may be pruned.
    env.execute(&format!(
        "delete from postrider.inbox where message_id = 'E-1'; insert into postrider.inbox_window values ('billing', '1h', '0', '0');
         update postrider.inbox set completed_at = now() + '1 day' where message_id = '{handled}' and source = 'shop'"
    ))
    .await?;
    wait_counts(&operator, "--until now --type reminder", [0, 0, 0, 1]).await?;
    wait_counts(&env.admin, "--until now --type reminder", [0, 0, 0, 1]).await?;
    relay.expect_drain().await?;

    refusal(&operator.clone().set("postgres.slot", "unknown"), "no relay named").await?;
    refusal(&operator.clone().set("outbox.id", ""), "no column for outbox.id").await?;
    refusal(&operator.clone().set("message.id", "{position}"), "{position}").await?;
    refusal(&operator.clone().set("outbox.delete_published", "true"), "delete_published").await
}

/// The table has neither a key nor an event time.
const TABLE: &str = "
    create table events (id serial, live boolean default true, event_type text default 'placed', payload json default '1');
    insert into events default values";

#[tokio::test]
async fn an_own_table_is_compared_by_the_ids_of_the_matching_route() -> Result<()> {
    let settings = [
        ("outbox.table", "public.events"),
        ("outbox.ordered", "false"),
        ("outbox.only", "live=true"),
        ("rabbitmq.routing_key", "main.{event_type}"),
        ("message.id", "main-{id}"),
    ];
    let mut env = TestEnv::with_tables("verify own", TABLE, &settings).await?;
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(
        &file,
        "[[route]]\nrabbitmq.routing_key = 'extra.{event_type}'\nmessage.id = 'extra-{id}'",
    )?;
    env.set("config", file.to_str().context("name the file")?);
    let operator = operator(&env).await?;
    let inbox = inbox(&env, &env.scope).await?;
    env.execute("grant select on events to OPERATOR_ROLE").await?;
    env.execute("insert into events (live) values (true), (false), (true)").await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;
    inbox
        .batch_execute(
            "select postrider.inbox_claim('billing', id) from unnest('{main-2, extra-4, 2, 4}'::text[]) id",
        )
        .await?;

    let queue = format!("--queue {}", env.queue.name());
    let report = wait_counts(&operator, &format!("{queue} --bind main.*"), [1, 0, 1, 1]).await?;
    repair(&operator, &report).await?;
    assert_eq!((env.next_message().await?.message_id(), env.queue.depth().await?), ("main-4", 0));
    // A replay to one queue would send the main message.
    let report = wait_counts(&operator, &format!("{queue} --bind extra.#"), [1, 0, 1, 1]).await?;
    repair(&operator, &report).await?;
    consume(&env.queue, &inbox, &[&"main-2".to_owned(), &"extra-2".to_owned()]).await?;
    wait_counts(&operator, "--bind extra.#", [2, 0, 0, 1]).await?;
    relay.expect_drain().await?;

    // These fill two pages, and leave one row for a third.
    env.execute(
        "insert into events (live) select true from generate_series(5, 4001);
         select postrider.inbox_claim('billing', 'extra-' || id) from events where id > 5",
    )
    .await?;
    wait_counts(&operator, "--bind extra.#", [3998, 1, 0, 1]).await?;
    Ok(())
}

#[tokio::test]
async fn many_missing_events_of_a_partitioned_outbox_are_replayed_in_order() -> Result<()> {
    const OUTBOX: &str = include_str!("../../../../../sql/outbox_partitioned.sql");
    let env = TestEnv::with_tables("verify period", OUTBOX, &[]).await?;
    let operator = operator(&env).await?;
    let inbox = inbox(&env, &env.scope).await?;
    let mut relay = env.start_relay().await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at)
         select 'order', case when n % 35 = 0 then 'lost' else n::text end, 'placed', '1',
           now() - interval '1 hour' + n * interval '1.000001 s' from generate_series(1, 2100) n",
    )
    .await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;
    inbox
        .batch_execute(
            "select postrider.inbox_claim('billing', id::text) from postrider.outbox
             where aggregate_id <> 'lost'",
        )
        .await?;
    let report = wait_counts(&operator, "--since 1d --limit 1", [2040, 0, 60, 0]).await?;
    assert_eq!((missing_ids(&report).len(), &report["events"][0]["aggregate_id"]), (1, &json!("lost")));
    repair(&operator, &report).await?;
    let lost = "select string_agg(id::text, ' ' order by occurred_at) from postrider.outbox where aggregate_id = 'lost'";
    for id in env.text(lost).await?.split(' ') {
        assert_eq!(env.next_message().await?.message_id(), id);
    }
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}
