//! A row is old only if it was written long ago, and a period that was pruned is known to be incomplete.

use anyhow::Result;
use testenv::relay::Program;
use testenv::{Scope, Source, eventually};

use crate::support::{LIMIT, TestEnv, expect};

const PRUNE: &str = "prune --older-than 7d --yes";

const OWN_TABLE: &str =
    "create table events (id uuid primary key default gen_random_uuid(), aggregate_type text,
    aggregate_id text, event_type text, payload json, occurred_at timestamptz)";

/// Returns the database, and the binary with the login of the manual's nightly job.
async fn database(source: Source, statements: &str, table: &str) -> Result<(TestEnv, Program)> {
    let mut env = TestEnv::uninitialized(Scope::shared("prune history").await?).await?;
    env.set("outbox.table", table);
    env.execute(statements).await?;
    env.admin.expect(source.init_arguments()).await?;
    env.grant().await?;
    let (role, password) = (env.scope.named("ops"), testenv::postgres::fast_password("relay-secret"));
    env.execute(&format!(
        "create role {role} login password '{password}' in role OPERATOR_ROLE; grant select, update, delete on {table} to {role}"
    ))
    .await?;
    let job = env.admin.clone().set("postgres.url", env.scope.postgres_url(&role, "relay-secret"));
    Ok((env, job))
}

/// Writes an event that is 30 days old, and returns its id.
async fn import(env: &TestEnv, table: &str) -> Result<String> {
    env.text(&format!(
        "insert into {table} (aggregate_type, aggregate_id, event_type, payload, occurred_at)
         values ('order', '1', 'placed', '{{}}', now() - interval '30 days') returning id::text"
    ))
    .await
}

/// Prunes until the output contains `text`. An open transaction of another test can delay that.
async fn prune_until(job: &Program, command: &str, text: &str) -> Result<()> {
    eventually(format!("{command} to say {text:?}"), LIMIT, async || {
        Ok(expect(job, command, 0).await?.0.contains(text).then_some(()))
    })
    .await
}

async fn prune_an_import(source: Source, statements: &str, table: &str) -> Result<()> {
    let (env, job) = database(source, statements, table).await?;
    if statements.contains("create_outbox_partitions") {
        env.execute(&format!(
            "select postrider.create_outbox_partitions(0, now() - interval '30 days');
             grant execute on function postrider.create_outbox_partitions, postrider.drop_outbox_partition to {}",
            env.scope.named("ops")
        ))
        .await?;
    }
    let mut relay = env.start_relay().await?;
    let id = import(&env, table).await?;
    prune_until(&job, PRUNE, "deleted 0 rows; kept 1 row that may have been written").await?;
    expect(&job, "replay --since 40d --dry-run", 0).await?;
    prune_until(&job, "prune --older-than 1s --yes", "deleted 1 row").await?;

    for (selection, code, text) in [
        ("--since 40d", 1, "have been pruned"),
        ("--until 1d --dry-run", 1, "have been pruned"),
        (&format!("--id {id}"), 1, &*id),
        ("--aggregate order/1", 1, "history may be incomplete"),
        ("--since 20d", 0, ""),
        ("--all", 0, ""),
    ] {
        let (_, stderr) = expect(&job, &format!("replay {selection}"), code).await?;
        assert!(stderr.contains(text), "{selection}: {stderr}");
    }
    env.execute(&format!(
        "insert into {table} (aggregate_type, aggregate_id, event_type, payload, occurred_at) values ('order', '1', 'paid', '{{}}', now())"
    ))
    .await?;
    let (printed, _) = expect(&job, "replay --aggregate order/1", 1).await?;
    assert_eq!(
        printed,
        "asked the relay to send 1 event again\nall events that have not been pruned were delivered\n"
    );
    expect(&job, "replay --aggregate order/1 --since 20d --dry-run", 0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn an_imported_row_is_kept_for_the_retention_period() -> Result<()> {
    let partitioned = include_str!("../../../../../sql/outbox_partitioned.sql");
    tokio::try_join!(
        Box::pin(prune_an_import(Source::Wal, "", "postrider.outbox")),
        Box::pin(prune_an_import(Source::Wal, partitioned, "postrider.outbox")),
        Box::pin(prune_an_import(Source::Wal, OWN_TABLE, "public.events")),
        Box::pin(prune_an_import(Source::Polling, OWN_TABLE, "public.events")),
    )
    .map(drop)
}

#[tokio::test]
async fn an_upgrade_does_not_pause_pruning() -> Result<()> {
    let (env, job) = database(Source::Polling, OWN_TABLE, "public.events").await?;
    import(&env, "events").await?;
    env.execute("drop table postrider.clock, postrider.pruned; drop function postrider.ended_below").await?;
    prune_until(&job, "prune --older-than 7d --dry-run", "would delete 1 row").await?;
    expect(&job, "replay --since 40d --dry-run", 0).await?;
    expect(&env.admin, "init", 0).await?;
    // The record of the upgrade would otherwise depend on the open transactions of other tests.
    env.execute("update postrider.clock set at = at").await?;
    import(&env, "events").await?;
    prune_until(&job, "prune --older-than 7d --dry-run", "would delete 1 row; kept 1 row that").await
}

#[tokio::test]
async fn verify_does_not_pass_a_pruned_period() -> Result<()> {
    let (env, job) = database(Source::Polling, "", "postrider.outbox").await?;
    expect(&env.admin, "init --inbox", 0).await?;
    let id = env.write_event().await?;
    env.execute(&format!("select postrider.inbox_claim('billing', '{id}')")).await?;
    prune_until(&job, "prune --older-than 0s --yes", "deleted 1 row").await?;
    let set_up = env.text("select to_json(created_at) #>> '{}' from postrider.relay").await?;
    for (selection, code) in [
        ("--since 1h --until now", 1),
        (&format!("--id {id}"), 1),
        ("", 0),
        ("--until 1d", 0),
        (&format!("--since {set_up} --until now"), 0),
    ] {
        let (printed, _) =
            expect(&env.admin, format!("verify --consumer billing {selection}").trim_end(), code).await?;
        assert_eq!(printed.contains("unproven: "), code == 1, "{selection}: {printed}");
    }
    Ok(())
}

#[tokio::test]
async fn the_record_of_past_times_stays_small_and_dense() -> Result<()> {
    let env = TestEnv::new("prune clock").await?;
    env.execute(
        "insert into postrider.clock (at) select generate_series(now() - interval '1 year', now(), '1 hour');
         select postrider.record_time()",
    )
    .await?;
    let is_thinned =
        "select (count(*) < 400 and bool_and(next - at <= greatest((now() - at) / 8, '2 hours')))::text
        from (select at, lead(at) over (order by at) as next from postrider.clock) c";
    assert_eq!(env.text(is_thinned).await?, "true");
    Ok(())
}
