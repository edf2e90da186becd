//! Pruning keeps the rows that were neither sent nor given up.

use anyhow::{Result, ensure};
use testenv::relay::Program;
use testenv::{Scope, Source, eventually};

use crate::consumers::configured;
use crate::support::{LIMIT, RelayProcess, TestEnv, command, expect};

const PRUNE: &str = "prune --older-than 0s --yes";

/// Prunes until the query returns `expected`, and returns the last exit code and output. An open transaction of another test can
/// delay that.
async fn prune_until(env: &TestEnv, program: &Program, query: &str, expected: &str) -> Result<(i32, String)> {
    eventually(&format!("prune to leave {expected:?}"), LIMIT, async || {
        let output = command(program, PRUNE).await?;
        ensure!(!output.stdout.is_empty(), "{output}");
        let is_done = !output.stdout.contains("not delivered yet") && env.text(query).await? == expected;
        Ok(output.code.filter(|_| is_done).map(|code| (code, output.stdout)))
    })
    .await
}

#[tokio::test]
async fn the_unfinished_rows_of_another_modulith_listener_are_kept() -> Result<()> {
    const LEFT: &str =
        "select coalesce(string_agg(event_type, ' ' order by event_type), '') from event_publication";
    for source in [Source::Wal, Source::Polling] {
        let env = TestEnv::uninitialized(Scope::shared("prune modulith").await?).await?;
        env.execute(
            "create table event_publication (id uuid primary key default gen_random_uuid(), listener_id text, event_type text,
               serialized_event text default '{}', publication_date timestamptz default now(), completion_date timestamptz);
             insert into event_publication (listener_id, event_type) values ('mail', 'given_up'), ('audit', 'older')",
        )
        .await?;
        let settings = "outbox.preset = 'modulith'\noutbox.only = ['listener_id=mail', 'completion_date=']";
        let (program, _file) = configured(&env.admin, settings)?;
        expect(&program, &format!("init --source {source} --existing skip"), 0).await?;
        let mut relay = RelayProcess::start(&program)?;
        relay.wait_ready(LIMIT).await?;
        env.execute(
            "insert into event_publication (listener_id, event_type)
             values ('mail', 'sent'), ('mail', 'completed'), ('audit', 'completed'), ('audit', 'unfinished')",
        )
        .await?;
        env.execute("update event_publication set completion_date = now() where event_type = 'completed'")
            .await?;
        let (code, printed) = prune_until(&env, &program, LEFT, "older unfinished").await?;
        ensure!(code == 0 && printed.contains("kept 2 old rows that outbox.only leaves out"), "{printed}");
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn rows_from_before_the_relay_are_kept_until_they_are_given_up() -> Result<()> {
    const LEFT: &str = "select coalesce(string_agg(id::text, ' ' order by id), '') from events";
    for source in [Source::Wal, Source::Polling] {
        let mut env = TestEnv::uninitialized(Scope::shared("prune undecided").await?).await?;
        env.execute(
            "create table events (id int primary key, status text default 'new', aggregate_type text default 'order',
               aggregate_id text default '1', event_type text default 'placed', payload json default '{}',
               occurred_at timestamptz default now());
             insert into events values (1, 'new'), (2, 'failed'), (3, 'sent')",
        )
        .await?;
        for (key, value) in [
            ("table", "events"),
            ("published_at", "status"),
            ("published_value", "sent"),
            ("unpublished_values", "new"),
        ] {
            env.set(&format!("outbox.{key}"), value);
        }
        expect(&env.admin, &format!("init --source {source} --roles"), 0).await?;
        env.grant().await?;
        env.execute("grant select, update, delete on events to RELAY_ROLE").await?;
        env.program = env.program.clone().set("prune.older_than", "1s").set("prune.every_s", "1");
        let mut relay = env.start_relay().await?;
        // Every insert is an event, whatever its status.
        env.execute("insert into events values (4, 'new'), (5, 'done')").await?;
        let (code, printed) = prune_until(&env, &env.admin, LEFT, "1 2").await?;
        ensure!(code == 1 && printed.contains("kept 2 old rows that may not have been sent"), "{printed}");
        ensure!(printed.contains("postrider init --existing skip"), "{printed}");
        relay.wait_log("nobody has decided about rows", LIMIT).await?;
        relay.wait_metric("postrider_pruning_stopped", &[], 1.0).await?;

        expect(&env.admin, "init --existing skip", 0).await?;
        assert_eq!(prune_until(&env, &env.admin, LEFT, "").await?.0, 0);
        relay.wait_metric("postrider_pruning_stopped", &[], 0.0).await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_unsent_row_keeps_only_its_own_partition() -> Result<()> {
    const LEFT: &str =
        "select coalesce(string_agg(relname, ' '), '') from pg_class where relname ~ '^outbox_2020....$'";
    let env = TestEnv::uninitialized(Scope::shared("prune unsent day").await?).await?;
    env.execute(include_str!("../../../../../sql/outbox_partitioned.sql")).await?;
    env.execute("select postrider.create_outbox_partitions(1, '2020-01-01Z')").await?;
    let filtered = env.admin.clone().set("outbox.only", "event_type=placed");
    expect(&filtered, "init", 0).await?;
    let mut relay = RelayProcess::start(&filtered)?;
    relay.wait_ready(LIMIT).await?;
    env.execute(
        "select postrider.emit('order', '1', kind, '{}', occurred_at => day::timestamptz)
         from (values ('draft', '2020-01-01Z'), ('placed', '2020-01-01Z'), ('placed', '2020-01-02Z')) v (kind, day)",
    )
    .await?;
    let (code, printed) = prune_until(&env, &filtered, LEFT, "outbox_20200101").await?;
    ensure!(code == 1 && printed.contains("keep their partitions"), "{printed}");
    assert_eq!(env.text("select string_agg(event_type, ' ') from postrider.outbox").await?, "draft");
    relay.expect_drain().await?;

    // Removing the filter does not send the row.
    let mut relay = RelayProcess::start(&env.admin)?;
    relay.wait_ready(LIMIT).await?;
    let (code, printed) = prune_until(&env, &env.admin, LEFT, "outbox_20200101").await?;
    ensure!(code == 1 && printed.contains("kept 1 old row that may not have been sent"), "{printed}");
    expect(&env.admin, "init --existing skip", 0).await?;
    assert_eq!(prune_until(&env, &env.admin, LEFT, "").await?.0, 0);
    relay.expect_drain().await
}
