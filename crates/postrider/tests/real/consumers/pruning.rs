//! Pruning keeps what a described consumer lacks.

use anyhow::{Result, ensure};
use tempfile::TempPath;
use testenv::consumer::Queue;
use testenv::relay::Program;
use testenv::{Postgres, PostgresOptions, Scope, Source, eventually};

use super::configured;
use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, command, expect};

const PRUNE: &str = "prune --older-than 7d --yes";
const ROWS: &str =
    "select coalesce(string_agg(aggregate_id, ' ' order by occurred_at), '') from postrider.outbox";

/// Describes the consumer `billing`, whose inbox is in the outbox's database unless `more` says otherwise.
fn described(env: &TestEnv, program: &Program, more: &str) -> Result<(Program, TempPath)> {
    let queue = env.scope.named("billing");
    configured(
        program,
        &format!("[[consumer]]\nname = 'billing'\nqueue = '{queue}'\nbind = ['order.*']\n{more}"),
    )
}

/// Sends four old events. The consumer does not subscribe to the first, and loses the third, whose id is returned.
async fn lose_an_event(env: &TestEnv) -> Result<String> {
    env.backdate_writes().await?;
    let mut relay = env.start_relay().await?;
    let mut ids = Vec::new();
    // The relay passes the rows of one transaction together.
    env.execute("begin").await?;
    for (number, aggregate_type) in (1..).zip(["bank", "order", "order", "order"]) {
        let time = format!("now() - interval '{} days'", 20 - 2 * number);
        let emit = format!(
            "postrider.emit('{aggregate_type}', '{number}', 'placed', '{{}}', occurred_at => {time})"
        );
        ids.push(env.text(&format!("select {emit}::text")).await?);
    }
    env.execute("commit").await?;
    env.wait_messages(&ids).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    handle(env, &ids[1]).await?;
    handle(env, &ids[3]).await?;
    Ok(ids.swap_remove(2))
}

async fn handle(env: &TestEnv, id: &str) -> Result<()> {
    env.execute(&format!("select postrider.inbox_claim('billing', '{id}')")).await
}

/// Prunes until the outbox has these rows. Another test's transaction can keep a relay from passing a row for a while.
async fn prune_until(env: &TestEnv, job: &Program, rows: &str, code: i32) -> Result<String> {
    eventually(format!("the outbox to have the rows {rows:?}"), LIMIT, async || {
        let output = command(job, PRUNE).await?;
        if env.text(ROWS).await? == rows {
            ensure!(output.code == Some(code), "{output}");
            return Ok(Some(output.stdout + &output.stderr));
        }
        let mut relay = env.start_relay().await?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await.map(|()| None)
    })
    .await
}

async fn delete_queues(env: &TestEnv) -> Result<()> {
    for suffix in ["", ".parked"] {
        Queue::existing(&env.scope.amqp_url(), &(env.scope.named("billing") + suffix)).delete().await?;
    }
    Ok(())
}

/// Describes `billing` on a private server, where no other test's transaction holds the relay back.
async fn alone(
    test: &str,
    is_partitioned: bool,
    more: &str,
) -> Result<(Postgres, TestEnv, Program, TempPath)> {
    let server =
        Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(Source::Wal) }).await?;
    let env = TestEnv::uninitialized_on(&server, test).await?;
    if is_partitioned {
        env.execute(&expect(&env.admin, "sql outbox_partitioned", 0).await?.0).await?;
        env.execute("select postrider.create_outbox_partitions(2, now() - interval '11 days')").await?;
    }
    expect(&env.admin, "init --source wal", 0).await?;
    env.grant().await?;
    env.backdate_writes().await?;
    let (admin, file) = described(&env, &env.admin, &more.replace("QUEUE", &env.scope.named("billing")))?;
    expect(&admin, "consumers apply", 0).await?;
    Ok((server, env, admin, file))
}

/// Sends the rows that `select` gives, as an aggregate id, seconds since the midnight of ten days ago, and headers.
async fn send_old(env: &TestEnv, select: &str) -> Result<()> {
    let mut relay = env.start_relay().await?;
    env.execute(&format!(
        "insert into postrider.outbox (aggregate_type, event_type, aggregate_id, occurred_at, headers)
         select 'order', 'placed', id, date_trunc('day', now(), 'UTC') - interval '240h' + seconds * interval '1s', headers::jsonb
         from ({select}) given (id, seconds, headers)"
    ))
    .await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await
}

/// Records in the inbox that a consumer has handled the rows that meet `condition`.
async fn handle_rows(env: &TestEnv, consumer: &str, condition: &str) -> Result<()> {
    env.execute(&format!(
        "insert into postrider.inbox (consumer, message_id, status, completed_at)
         select '{consumer}', id, 'completed', now() from postrider.outbox where {condition} on conflict do nothing"
    ))
    .await
}

async fn number(env: &TestEnv, expression: &str) -> Result<u64> {
    Ok(env.text(&format!("select ({expression})::text")).await?.parse()?)
}

/// Runs a command, and counts its searches in the inbox's primary key. A session reports them when it ends.
async fn count_lookups(env: &TestEnv, job: &Program, line: &str, code: i32) -> Result<u64> {
    const LOOKUPS: &str = "pg_stat_get_numscans('postrider.inbox_pkey'::regclass)";
    let began = env.text("select clock_timestamp()::text from pg_stat_force_next_flush()").await?;
    let before = number(env, LOOKUPS).await?;
    expect(job, line, code).await?;
    let sessions = format!("select count(*) from pg_stat_activity where backend_start > '{began}'");
    eventually("the sessions to end", LIMIT, async || Ok((number(env, &sessions).await? == 0).then_some(())))
        .await?;
    Ok(number(env, LOOKUPS).await? - before)
}

#[tokio::test]
async fn a_run_that_can_delete_nothing_looks_up_at_most_one_page() -> Result<()> {
    const COUNT: &str = "select count(*) from postrider.outbox";
    /// The searches that do not depend on the rows, such as those for the consumers' sources.
    const OVERHEAD: u64 = 100;
    let audit = "[[consumer]]\nname = 'audit'\nqueue = 'QUEUE_audit'\nbind = ['order.*']";
    let (_server, env, job, _file) = alone("prune work", true, audit).await?;
    // The last 3,000 rows have the same time, and all are in one partition.
    send_old(&env, "select n, least(n, 2101), null from generate_series(1, 5100) n").await?;
    handle_rows(&env, "billing", "true").await?;
    handle_rows(&env, "audit", "aggregate_id = '5100'").await?;

    let none_is_old = count_lookups(&env, &job, "prune --older-than 30d --yes", 0).await?;
    let first_is_lacking = count_lookups(&env, &job, PRUNE, 1).await?;
    ensure!(none_is_old.max(first_is_lacking) < OVERHEAD, "{none_is_old} and {first_is_lacking} look-ups");
    assert_eq!(number(&env, COUNT).await?, 5100);

    handle_rows(&env, "audit", "aggregate_id::integer between 1 and 2100 and aggregate_id <> '2050'").await?;
    ensure!(count_lookups(&env, &job, PRUNE, 1).await? > 2 * 2049, "count the look-ups of the deleted rows");
    assert_eq!(number(&env, COUNT).await?, 5100 - 2049);
    ensure!(count_lookups(&env, &job, PRUNE, 1).await? < OVERHEAD);

    handle_rows(&env, "audit", "aggregate_id = '2050'").await?;
    count_lookups(&env, &job, PRUNE, 1).await?;
    let lookups = count_lookups(&env, &job, PRUNE, 1).await?;
    ensure!(lookups < 2 * 2000 + OVERHEAD, "{lookups} look-ups");
    assert_eq!(number(&env, COUNT).await?, 3000);
    for suffix in ["_audit", "_audit.parked"] {
        Queue::existing(&env.scope.amqp_url(), &(env.scope.named("billing") + suffix)).delete().await?;
    }
    delete_queues(&env).await
}

#[tokio::test]
async fn an_event_that_leaves_the_quarantine_during_a_run_keeps_its_row() -> Result<()> {
    tokio::try_join!(Box::pin(release_during_run(false)), Box::pin(release_during_run(true))).map(drop)
}

async fn release_during_run(is_partitioned: bool) -> Result<()> {
    let (_server, env, job, _file) = alone("prune released", is_partitioned, "").await?;
    // The headers of the first event are not an object.
    send_old(&env, "values (1, 1, '[]'), (2, 2, null)").await?;
    assert_eq!(env.text("select state from postrider.quarantine").await?, "parked");
    handle_rows(&env, "billing", "aggregate_id = '2'").await?;

    // The run waits for this lock when it records the result of its comparison.
    env.execute("update postrider.consumer set holds_back = 'could not be checked'").await?;
    let blocker = env.sql().await?;
    blocker.batch_execute("begin; select from postrider.consumer for update").await?;
    let release = async {
        let waiting = "select count(*) from pg_stat_activity where wait_event = 'transactionid'";
        eventually("the run to wait", LIMIT, async || Ok((number(&env, waiting).await? > 0).then_some(())))
            .await?;
        env.execute("update postrider.quarantine set state = 'delivered'").await?;
        anyhow::Ok(blocker.batch_execute("commit").await?)
    };
    tokio::try_join!(expect(&job, PRUNE, 0), release)?;
    assert_eq!(env.text(ROWS).await?, "1");

    ensure!(expect(&job, PRUNE, 1).await?.1.contains("lacks 1 old event"));
    handle_rows(&env, "billing", "true").await?;
    expect(&job, PRUNE, 0).await?;
    assert_eq!(env.text(ROWS).await?, "");
    delete_queues(&env).await
}

#[tokio::test]
async fn an_inbox_keeps_its_record_of_a_row_that_remains() -> Result<()> {
    const DAYS: &str =
        "select round(extract(epoch from now() - min(completed_at)) / 86400) from postrider.inbox";
    let (_server, env, job, _file) = alone("prune restored", false, "").await?;
    send_old(&env, "select 1, -30 * 86400, null").await?;
    // The event was handled 40 days ago, by a consumer that has been active for 63 days. As after a restore, its row seems new.
    env.execute(
        "insert into postrider.inbox (consumer, message_id, status, completed_at)
         select 'billing', id::text, 'completed', occurred_at from postrider.outbox union all
         select 'billing', 'other ' || n, 'completed', now() - n * interval '61 minutes' from generate_series(1, 1500) n;
         delete from postrider.clock where not isfinite(at)",
    )
    .await?;
    let (printed, _) = expect(&job, PRUNE, 0).await?;
    ensure!(printed.contains("kept 1 row that may have been written"), "{printed}");
    let days = number(&env, DAYS).await?;
    ensure!((42..=45).contains(&days), "the inbox remembers {days} days");

    env.backdate_writes().await?;
    let (planned, _) = expect(&job, "prune --older-than 7d --dry-run", 0).await?;
    assert_eq!(expect(&job, PRUNE, 0).await?.0, planned.replace("would delete", "deleted"));
    assert_eq!(env.text(ROWS).await?, "");
    ensure!(number(&env, DAYS).await? < 25);
    delete_queues(&env).await
}

#[tokio::test]
async fn lacking_events_with_many_headers_are_compared_in_bounded_memory() -> Result<()> {
    compare_events_with_many_headers(100, "lacks 100 old events").await
}

mod extended {
    #[tokio::test]
    async fn more_lacking_events_with_many_headers_are_compared_in_bounded_memory() -> anyhow::Result<()> {
        super::compare_events_with_many_headers(1300, "lacks 1300 old events").await
    }
}

async fn compare_events_with_many_headers(events: u32, lacking: &str) -> Result<()> {
    let (_server, env, job, _file) = alone("prune headers", false, "").await?;
    let headers = "select jsonb_object_agg('h' || n, 'v') from generate_series(1, 7000) n";
    send_old(&env, &format!("select n, 0, ({headers}) from generate_series(1, {events}) n")).await?;
    let mut relay = env.start_relay().await?;
    let idle = relay.usage()?.peak_rss_bytes;
    relay.expect_drain().await?;

    expect(&job.set("prune.older_than", "7d"), "consumers apply", 0).await?;
    let (program, _file) = described(&env, &env.program.clone().set("prune.older_than", "7d"), "")?;
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_log(lacking, LIMIT).await?;
    let growth = relay.usage()?.peak_rss_bytes.saturating_sub(idle);
    println!("the comparison took {growth} bytes");
    ensure!(growth < 40 << 20, "the comparison took {growth} bytes");
    relay.expect_drain().await?;
    delete_queues(&env).await
}

#[tokio::test]
async fn prune_stops_at_an_event_that_a_consumer_lacks() -> Result<()> {
    tokio::try_join!(Box::pin(prune_as_operator(Source::Wal)), Box::pin(prune_as_operator(Source::Polling)))
        .map(drop)
}

async fn prune_as_operator(source: Source) -> Result<()> {
    let scope = Scope::shared("prune lacking").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let (role, password) = (env.scope.named("ops"), testenv::postgres::fast_password("relay-secret"));
    env.execute(&format!("create role {role} login password '{password}'")).await?;
    let (admin, _file) = described(&env, &env.admin, "")?;
    expect(&admin, &format!("consumers apply --operator {role}"), 0).await?;
    let job = admin.clone().set("postgres.url", env.scope.postgres_url(&role, "relay-secret"));
    let lost = lose_an_event(&env).await?;

    let (unreachable, _file) = described(&env, &job, &format!("inbox = '{}_absent'", env.scope.admin_url()))?;
    ensure!(expect(&unreachable, PRUNE, 1).await?.1.contains("could not be checked"));
    assert_eq!(env.text(ROWS).await?, "1 2 3 4");
    let printed = prune_until(&env, &job, "3 4", 1).await?;
    ensure!(printed.contains("\"billing\" lacks 1 old event") && !printed.contains("inbox of"), "{printed}");
    ensure!(command(&admin, "doctor").await?.stdout.contains("PR-161"));

    handle(&env, &lost).await?;
    // The consumer has been active for 25 days, which is longer than its duplicate window.
    env.execute(
        "select postrider.inbox_claim('billing', 'earlier ' || hours) from generate_series(1, 600) hours;
         update postrider.inbox set completed_at = now() - substr(message_id, 9)::integer * interval '61 minutes'
         where message_id like 'earlier %'",
    )
    .await?;
    prune_until(&env, &job, "", 0).await?;
    let kept: u32 = env.text("select count(*)::text from postrider.inbox").await?.parse()?;
    ensure!((22 * 24..600).contains(&kept), "the inbox has {kept} rows");
    ensure!(!command(&admin, "doctor").await?.stdout.contains("PR-161"));
    delete_queues(&env).await
}

#[tokio::test]
async fn prune_waits_for_the_consumer_of_another_relay() -> Result<()> {
    let env = TestEnv::new("prune foreign").await?;
    // A polling relay has its own copies, so it does not have to run before rows can be pruned.
    let other = env.admin.clone().set("postgres.slot", env.scope.named("other"));
    expect(&other, "init --source polling", 0).await?;
    let (own, _file) = described(&env, &env.admin, "")?;
    expect(&own, "consumers apply", 0).await?;
    let lost = lose_an_event(&env).await?;

    let (_, error) = expect(&other, PRUNE, 1).await?;
    ensure!(error.contains("has not been checked yet"), "{error}");
    assert_eq!(env.text(ROWS).await?, "1 2 3 4");
    prune_until(&env, &own, "3 4", 1).await?;
    ensure!(expect(&other, PRUNE, 1).await?.1.contains("lacks 1 old event"));
    assert_eq!(env.text(ROWS).await?, "3 4");

    handle(&env, &lost).await?;
    // This run compares the rows, but a trigger keeps it from deleting them.
    env.execute(
        "create function keep() returns trigger language plpgsql as 'begin return null; end';
         create trigger keep before delete on postrider.outbox for each row execute function keep()",
    )
    .await?;
    expect(&own, PRUNE, 0).await?;
    env.execute("drop trigger keep on postrider.outbox").await?;
    assert_eq!(env.text(ROWS).await?, "3 4");
    prune_until(&env, &other, "", 0).await?;

    env.execute("update postrider.consumer set complete_until = now() - interval '10 days'").await?;
    ensure!(expect(&other, PRUNE, 1).await?.1.contains("only for rows that are 10 days old"));
    let mut relay = RelayProcess::start(&other.set("prune.older_than", "7d"))?;
    relay.wait_log("only for rows that are 10 days old", LIMIT).await?;
    relay.wait_metric("postrider_pruning_stopped", &[], 1.0).await?;
    relay.expect_drain().await?;
    delete_queues(&env).await
}

#[tokio::test]
async fn two_relays_with_consumers_delete_only_what_both_consumers_have() -> Result<()> {
    let (_server, env, billing, _file) = alone("prune two relays", false, "").await?;
    let other = env.admin.clone().set("postgres.slot", env.scope.named("other"));
    expect(&other, "init --source polling", 0).await?;
    let queue = env.scope.named("audit");
    let section = format!("[[consumer]]\nname = 'audit'\nqueue = '{queue}'\nbind = ['order.*']");
    let (audit, _file) = configured(&other, &section)?;
    expect(&audit, "consumers apply", 0).await?;
    let mut relay = RelayProcess::start(&other)?;
    relay.wait_ready(LIMIT).await?;
    send_old(&env, "select n, n * 3600, null from generate_series(1, 4) n").await?;
    relay.wait_metric("postrider_events_published_total", &[], 4.0).await?;
    relay.expect_drain().await?;
    handle_rows(&env, "billing", "aggregate_id <> '4'").await?;
    handle_rows(&env, "audit", "aggregate_id <> '2'").await?;

    let prune = async |job: &Program, cause: &str, rows: &str| {
        let (_, error) = expect(job, PRUNE, 1).await?;
        ensure!(error.contains(cause), "{error}");
        assert_eq!(env.text(ROWS).await?, rows, "{error}");
        Ok(())
    };
    prune(&billing, "has not been checked yet", "1 2 3 4").await?;
    prune(&audit, "\"audit\" lacks 1 old event", "2 3 4").await?;
    prune(&billing, "\"audit\" of the relay", "2 3 4").await?;

    // Only the relay of audit can find out that it has caught up.
    handle_rows(&env, "audit", "true").await?;
    prune(&billing, "\"audit\" of the relay", "2 3 4").await?;
    prune(&audit, "\"billing\" of the relay", "4").await?;
    prune(&billing, "\"billing\" lacks 1 old event", "4").await?;

    // Neither relay waits for the other for ever.
    handle_rows(&env, "billing", "true").await?;
    expect(&billing, PRUNE, 0).await?;
    assert_eq!(env.text(ROWS).await?, "");
    expect(&audit, PRUNE, 0).await?;
    for suffix in ["", ".parked"] {
        Queue::existing(&env.scope.amqp_url(), &format!("{queue}{suffix}")).delete().await?;
    }
    delete_queues(&env).await
}

#[tokio::test]
async fn a_relay_keeps_the_partition_of_an_event_that_a_consumer_lacks() -> Result<()> {
    let tables = format!(
        "{}; select postrider.create_outbox_partitions(0, now() - days * interval '1 day') from generate_series(12, 18, 2) days",
        include_str!("../../../../../sql/outbox_partitioned.sql")
    );
    let env = TestEnv::with_tables("relay prunes lacking", &tables, &[]).await?;
    let pruning = |program: &Program| program.clone().set("prune.older_than", "7d").set("prune.every_s", "1");
    let (admin, _file) = described(&env, &pruning(&env.admin), "")?;
    expect(&admin, "consumers apply", 0).await?;
    let lost = lose_an_event(&env).await?;

    let (program, _file) = described(&env, &pruning(&env.program), "")?;
    let wait_rows = async |rows: &str| {
        eventually(format!("the outbox to have the rows {rows:?}"), LIMIT, async || {
            Ok((env.text(ROWS).await? == rows).then_some(()))
        })
        .await
    };
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    relay.wait_metric("postrider_consumers_holding_pruning", &[], 1.0).await?;
    relay.wait_metric("postrider_pruning_stopped", &[], 1.0).await?;
    wait_rows("3 4").await?;
    relay.wait_log("lacks 1 old event", LIMIT).await?;
    handle(&env, &lost).await?;
    wait_rows("").await?;
    relay.wait_metric("postrider_consumers_holding_pruning", &[], 0.0).await?;
    relay.wait_metric("postrider_pruning_stopped", &[], 0.0).await?;
    relay.expect_drain().await?;

    let mut relay = RelayProcess::start(&pruning(&env.program))?;
    relay.wait_ready(LIMIT).await?;
    relay.wait_log("the configuration lacks the consumer", LIMIT).await?;
    relay.wait_metric("postrider_consumers_holding_pruning", &[], 1.0).await?;
    relay.expect_drain().await?;
    delete_queues(&env).await
}
