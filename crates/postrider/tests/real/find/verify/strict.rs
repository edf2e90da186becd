//! The losses that `verify` must not let pass, and the ways back to a passing run.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testenv::postgres::{Postgres, PostgresOptions};
use testenv::relay::Program;
use testenv::{Sql, eventually};

use super::super::{emit, operator};
use super::{consume, inbox, missing_ids, repair, wait_counts};
use crate::support::{LIMIT, TestEnv, command, expect};

/// An inbox whose rows span more than the duplicate window, so that it may have been pruned.
const OLD_INBOX: &str = "insert into postrider.inbox (consumer, message_id, status, completed_at)
    values ('billing', 'old', 'completed', now() - interval '25 days'), ('billing', 'new', 'completed', now())";

/// Waits until `verify` finds this many missing events, and unproven ones for these reasons.
async fn wait_report(program: &Program, args: &str, missing: u64, reasons: &[&str]) -> Result<Value> {
    let mut report = Value::Null;
    let waited =
        eventually(format!("verify {args} to report {missing} and {reasons:?}"), LIMIT, async || {
            let output = command(program, &format!("verify --consumer billing --json {args}")).await?;
            report = serde_json::from_str(&output.stdout).with_context(|| output.to_string())?;
            ensure!(
                output.code == Some(i32::from(report["missing"] != 0 || report["unproven"] != 0)),
                "{output}"
            );
            let events = report["unproven_events"].as_array().context("find the unproven events")?;
            let mut found: Vec<_> = events.iter().filter_map(|event| event["reason"].as_str()).collect();
            found.sort_unstable();
            Ok((report["missing"] == missing && found == reasons).then_some(()))
        });
    waited.await.with_context(|| format!("found {report:#}"))?;
    Ok(report)
}

async fn expect_refusal(program: &Program, args: &str, why: &str) -> Result<()> {
    let (printed, stderr) = expect(program, &format!("verify {args}"), 2).await?;
    ensure!(printed.is_empty() && stderr.contains(why), "{printed}{stderr}");
    Ok(())
}

async fn claim(inbox: &Sql, id: &str) -> Result<String> {
    Ok(inbox
        .query_one("select postrider.inbox_claim('billing', $1, content => 'a body')", &[&id])
        .await?
        .get(0))
}

#[tokio::test]
async fn a_table_without_an_event_time_is_judged_by_its_commit_times() -> Result<()> {
    const INSERT: &str =
        "insert into outbox values (gen_random_uuid(), 'order', '1', 'placed', '1') returning id::text";
    let settings = vec![("track_commit_timestamp".to_owned(), "on".to_owned())];
    let server =
        Postgres::start(PostgresOptions { fsync: false, settings, ..PostgresOptions::default() }).await?;
    let mut env = TestEnv::uninitialized_on(&server, "verify commits").await?;
    env.set("outbox.preset", "debezium");
    env.execute(
        "create table outbox (id uuid primary key, aggregatetype text, aggregateid text, type text, payload jsonb)",
    )
    .await?;
    env.text(INSERT).await?;
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    let inbox = inbox_without_operator(&env).await?;
    // A crash or a promotion has the same effect on the statistics.
    env.execute(&format!("{OLD_INBOX}; select pg_stat_reset_shared('archiver')")).await?;
    let mut relay = env.start_relay().await?;
    let lost = env.text(INSERT).await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;

    let report = wait_report(&env.admin, "--until now", 1, &["possibly older than the relay"]).await?;
    assert_eq!(missing_ids(&report), [&lost]);
    repair(&env.admin, &report).await?;
    consume(&env.queue, &inbox, &[&lost]).await?;
    let set_up = env.text("select to_json(created_at) #>> '{}' from postrider.relay").await?;
    assert_eq!(wait_report(&env.admin, &format!("--since {set_up}"), 0, &[]).await?["handled"], 1);
    relay.expect_drain().await
}

async fn inbox_without_operator(env: &TestEnv) -> Result<Sql> {
    expect(&env.admin, "init --inbox", 0).await?;
    env.scope.connect().await
}

#[tokio::test]
async fn imported_failed_and_mistyped_events_do_not_pass_until_their_loss_is_accepted() -> Result<()> {
    const NOW: &str = "--until now";
    let env = TestEnv::new("verify strict").await?;
    let (operator, role) = (operator(&env).await?, env.scope.named("operator"));
    let inbox = inbox(&env, &env.scope).await?;
    env.execute(OLD_INBOX).await?;
    let mut relay = env.start_relay().await?;
    let imported = emit(&env, "1", "placed", ", occurred_at => now() - interval '1 year'").await?;
    let (failed, handled) = (emit(&env, "2", "placed", "").await?, emit(&env, "3", "paid", "").await?);
    env.wait_acknowledged().await?;
    env.queue.purge().await?;
    claim(&inbox, &handled).await?;
    env.execute(&format!("select postrider.inbox_record_failure('billing', '{failed}', 'timeout')")).await?;

    let report = wait_report(&operator, "--since 1d --until now", 1, &["failed"]).await?;
    assert_eq!(missing_ids(&report), [&imported]);
    let (page, remarks) =
        expect(&operator, &format!("verify --consumer billing --id {failed} {NOW}"), 1).await?;
    assert_eq!(page.lines().last(), Some("unproven: 1 failed"), "{remarks}");
    let (_, remarks) = expect(&operator, "verify --consumer billing", 1).await?;
    assert!(remarks.contains("leaves out 2 newer events"), "{remarks}");

    for options in [
        "--bind ordr.*",
        "--bind order.*,invoice.*",
        "--bind 'order.*'",
        "--bind order.placed --bind order.payd",
    ] {
        expect_refusal(
            &operator,
            &format!("--consumer billing {NOW} {options}"),
            "no selected row matches --bind",
        )
        .await?;
    }
    expect_refusal(&operator, "--consumer billing --until now --type payd", "matches --type \"payd\"")
        .await?;
    expect_refusal(&operator, "--consumer biling", "(it knows \"billing\")").await?;
    // A consumer may have had no event of some kind, and may have another queue.
    wait_report(&operator, "--until now --bind order.* --bind refund.*", 1, &["failed"]).await?;
    wait_report(&operator, "--until now --bind order.paid", 0, &[]).await?;
    wait_report(&operator, "--until now --type placed", 1, &["failed"]).await?;

    // Without --bind, the replay must not pass the bindings.
    let options = "--set prune.every_s=77";
    let report =
        wait_report(&operator, &format!("{NOW} {options} --queue {}", env.queue.name()), 1, &["failed"])
            .await?;
    assert!(
        report["next_steps"][0].as_str().is_some_and(|step| step.contains("--set 'prune.every_s=77'")),
        "{report}"
    );
    let (_, remarks) =
        expect(&operator, &format!("verify --consumer billing {NOW} --queue absent --repair"), 1).await?;
    assert!(remarks.contains("takes the events' own routes"), "{remarks}");
    env.wait_message(&imported).await?;

    let remember = |id: &str| format!("inbox discard --consumer billing --remember --id {id}");
    expect(&operator, &remember(&imported), 2).await?;
    let (_, error) = expect(&operator, &format!("{} --yes", remember(&imported)), 1).await?;
    let grant = format!("grant select, insert, update on postrider.inbox to {role}");
    assert!(error.contains(&grant), "{error}");
    env.execute(&grant).await?;
    for id in [&imported, &failed, &handled] {
        expect(&operator, &format!("{} --yes", remember(id)), 0).await?;
        assert_eq!(claim(&inbox, id).await?, "duplicate");
    }
    assert_eq!(
        env.text("select count(*)::text from postrider.inbox where outcome = 'discarded'").await?,
        "2"
    );
    assert_eq!(wait_report(&operator, NOW, 0, &[]).await?["handled"], 3);
    env.execute("select postrider.inbox_begin('billing', 'leased')").await?;
    expect(&operator, &format!("{} --yes", remember("leased")), 1).await?;

    // A stopped relay will send what is written afterwards.
    relay.expect_drain().await?;
    emit(&env, "4", "placed", "").await?;
    assert_eq!(wait_report(&operator, NOW, 0, &[]).await?["waiting"], 1);
    Ok(())
}

const OWN_TABLE: &str = "create table events (
    id serial primary key, live boolean default true, event_type text default 'placed', payload json default '1',
    occurred_at timestamptz default now())";

#[tokio::test]
async fn an_update_does_not_hide_a_lost_row_behind_the_filter() -> Result<()> {
    let settings =
        [("outbox.table", "public.events"), ("outbox.ordered", "false"), ("outbox.only", "live=true")];
    let env = TestEnv::with_tables("verify filter", OWN_TABLE, &settings).await?;
    let inbox = inbox_without_operator(&env).await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events (live) values (true), (true), (true), (false)").await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;
    claim(&inbox, "1").await?;
    wait_report(&env.admin, "--until now", 2, &[]).await?;

    // A session reports its statistics when it ends.
    env.scope.connect().await?.batch_execute("update events set live = false where id < 3").await?;
    let (moved_in, moved_out) =
        ("possibly filtered before an update", "possibly filtered only since an update");
    let report = wait_report(&env.admin, "--until now", 0, &[moved_in, moved_out, moved_out]).await?;
    assert_eq!((&report["handled"], &report["unknown"]), (&json!(1), &json!(3)));
    relay.expect_drain().await
}

#[tokio::test]
async fn another_message_with_the_same_id_does_not_count() -> Result<()> {
    let settings = [("outbox.table", "public.events"), ("outbox.ordered", "false")];
    let env = TestEnv::with_tables("verify sources", OWN_TABLE, &settings).await?;
    let inbox = inbox_without_operator(&env).await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events (live) select true from generate_series(1, 4)").await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;
    // The messages 3 and 4 are from before the table was truncated. Only the new message 3 has reached the consumer.
    inbox
        .batch_execute(
            "select postrider.inbox_claim('billing', id, 'shop', 'a body') from unnest('{1, 3, 4}'::text[]) id;
             update postrider.inbox set completed_at = now() - interval '2 days' where message_id = '4';
             select postrider.inbox_claim('billing', '2', 'till'),
               postrider.inbox_defer('billing', '3', '1', '', '1 day', 'mismatch', source => 'shop')",
        )
        .await?;

    expect_refusal(&env.admin, "--consumer billing --until now", "--source with one of \"shop\", \"till\"")
        .await?;
    expect_refusal(&env.admin, "--consumer billing --source shp", "no message from the source").await?;
    let reasons = ["stopped as a mismatch", "with the id of an earlier message"];
    let report = wait_report(&env.admin, "--until now --source shop", 1, &reasons).await?;
    assert_eq!((missing_ids(&report), &report["handled"]), (vec!["2"], &json!(1)));

    let discard = "inbox discard --consumer billing --yes";
    expect(&env.admin, &format!("{discard} --remember --id 2"), 2).await?;
    for selection in ["--number 1", "--remember --source shop --id 2", "--remember --source shop --id 4"] {
        expect(&env.admin, &format!("{discard} {selection}"), 0).await?;
    }
    wait_report(&env.admin, "--until now --source shop", 0, &[]).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn the_fix_sends_only_the_missing_rows_of_tables_that_share_their_ids() -> Result<()> {
    let tables = "create table a (id character(5) primary key, event_type text default 'placed', payload json default '1',
        occurred_at timestamptz default clock_timestamp()); create table b (like a including all)";
    let settings = [
        ("outbox.table", "public.a, public.b"),
        ("outbox.ordered", "false"),
        ("message.id", "{table}-{id}"),
        ("rabbitmq.routes", "public.a - a.placed, public.b - b.placed"),
    ];
    let env = TestEnv::with_tables("verify tables", tables, &settings).await?;
    let inbox = inbox_without_operator(&env).await?;
    let mut relay = env.start_relay().await?;
    // The times of the two tables alternate.
    let rows = "select n, 'placed', '1', now() + n * interval '1 microsecond' from generate_series(1, 120) n";
    env.execute(&format!("insert into a {rows}; insert into b {rows}")).await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;
    inbox
        .batch_execute(
            "select postrider.inbox_claim('billing', format('a-%s', id)) from a where id::integer % 2 = 1;
             select postrider.inbox_claim('billing', format('b-%s', id)) from b where id <> '3'",
        )
        .await?;

    let report = wait_counts(&env.admin, "--until now", [179, 0, 61, 0]).await?;
    repair(&env.admin, &report).await?;
    let mut received = Vec::new();
    while let Some(message) = env.queue.take().await? {
        assert_eq!(message.routing_key, format!("{}.placed", &message.message_id()[..1]));
        received.push(message.message_id().trim_end().to_owned());
    }
    received.sort_by_key(|id| (id[..1].to_owned(), id.len(), id.clone()));
    assert_eq!(
        received,
        (1..=60).map(|half| format!("a-{}", 2 * half)).chain(["b-3".to_owned()]).collect::<Vec<_>>()
    );
    relay.expect_drain().await
}

#[tokio::test]
async fn an_event_that_is_probably_lost_is_named() -> Result<()> {
    let table =
        "create table a (id integer primary key, event_type text, payload json, occurred_at timestamptz)";
    let settings = [("outbox.table", "public.a"), ("outbox.ordered", "false")];
    let env = TestEnv::with_tables("verify margin", table, &settings).await?;
    inbox_without_operator(&env).await?;
    let mut relay = env.start_relay().await?;
    env.execute(
        "insert into a values (7, 'placed', '1', now() - interval '11 hours');
         insert into postrider.inbox_window (consumer, redelivery, resubmission, replay) values ('billing', '1h', '14h', '7h');
         insert into postrider.inbox (consumer, message_id, status, completed_at)
         values ('billing', 'old', 'completed', now() - interval '23 hours'), ('billing', 'new', 'completed', now())",
    )
    .await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;

    let (printed, _) = expect(&env.admin, "verify --consumer billing --json", 1).await?;
    assert_eq!(serde_json::from_str::<Value>(&printed)?["unproven_events"][0]["id"], "7", "{printed}");
    let (page, _) = expect(&env.admin, "verify --consumer billing", 1).await?;
    assert!(page.lines().any(|line| line.starts_with("7\t")), "{page}");
    Ok(())
}

#[tokio::test]
async fn other_commands_say_that_they_ignore_the_inbox_url() -> Result<()> {
    let env = TestEnv::new("verify variable").await?;
    let program = env.admin.clone().env("POSTRIDER_INBOX_URL", env.scope.admin_url());
    for args in ["init --inbox", "inbox list"] {
        let (_, stderr) = expect(&program, args, 0).await?;
        assert!(stderr.contains("POSTRIDER_INBOX_URL applies only to postrider verify"), "{stderr}");
    }
    Ok(())
}
