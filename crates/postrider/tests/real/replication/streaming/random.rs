//! Compares the messages of a streaming relay, which is restarted and killed, with those of a relay that uses protocol 1.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Delivery, Queue, QueueKind, drain};
use testenv::{Postgres, PostgresOptions, eventually};

use super::sessions::{ADD_TYPES, Sessions};
use super::{PAUSED, TOO_MANY, bulk, catch_up, events, stream_early, wait_streamed};
use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

const STEPS_PER_ROUND: u32 = 50;

async fn compare(mut options: PostgresOptions, seed: u64, rounds: u32) -> Result<()> {
    options.fsync = false;
    options.settings.push(("max_prepared_transactions".to_owned(), "4".to_owned()));
    let server = Postgres::start(options).await?;
    let mut env = TestEnv::on_server(&server, "streamed").await?;
    env.execute(ADD_TYPES).await?;
    stream_early(&mut env).await?;
    // Generated ids contain the position.
    env.set("outbox.id", "");
    let name = env.scope.named("reference");
    let queue = Queue::bound(env.queue.url(), &name, QueueKind::Classic, &name).await?;
    let reference = env.admin.clone().set("postgres.slot", &name).set("rabbitmq.exchange", &name);
    expect(&reference, "init", 0).await?;

    pass_setup(&env).await?;
    roll_back_without_an_abort_message(&env).await?;
    run_rounds(&env, seed, rounds).await?;
    wait_streamed(&env, i64::from(rounds)).await?;

    let mut relay = RelayProcess::start(&reference.set("postgres.streaming", "false"))?;
    follow(&env, &name, &relay).await?;
    relay.expect_drain().await?;
    let streamed =
        format!("select stream_txns::text from pg_stat_replication_slots where slot_name = '{name}'");
    assert_eq!(env.text(&streamed).await?, "0");
    let (found, expected) = tokio::try_join!(drain(&env.queue), drain(&queue))?;
    assert_eq!(env.text("select count(*)::text from postrider.outbox").await?, expected.len().to_string());
    let (mut found, expected) = (by_aggregate(&found), by_aggregate(&expected));
    for (aggregate, expected) in expected {
        let found = found.remove(&aggregate).unwrap_or_default();
        let same = found.iter().zip(&expected).take_while(|(found, expected)| found == expected).count();
        assert_eq!(found.get(same), expected.get(same), "seed {seed}, message {same} of {aggregate:?}");
    }
    ensure!(found.is_empty(), "seed {seed} has published uncommitted aggregates: {:?}", found.keys());
    Ok(())
}

/// Waits until the slot's `catalog_xmin` has passed [`ADD_TYPES`], which would otherwise cause a fallback after each restart.
async fn pass_setup(env: &TestEnv) -> Result<()> {
    let mut relay = env.start_relay().await?;
    let has_passed = "select from pg_replication_slots, pg_enum e where slot_name = $1 and age(catalog_xmin) < age(e.xmin)";
    eventually("the slot to pass the setup", LIMIT, async || {
        env.execute("checkpoint").await?;
        follow(env, env.name(), &relay).await?;
        Ok(env.sql.query_opt(has_passed, &[&env.name()]).await?.map(drop))
    })
    .await?;
    relay.expect_drain().await
}

/// Each round has its own relay. Transactions stay open from one round to the next.
async fn run_rounds(env: &TestEnv, seed: u64, rounds: u32) -> Result<()> {
    let (mut sessions, mut random) = (Sessions::connect(env, seed).await?, fastrand::Rng::with_seed(!seed));
    for round in 0..rounds {
        let mut relay = env.start_relay().await?;
        // After a migration, most large transactions cause a fallback, which would hide other mistakes.
        let migrates = round >= rounds / 2;
        for _ in 0..STEPS_PER_ROUND {
            sessions.step(migrates).await?;
        }
        sessions.unlock_outbox().await?;
        // Otherwise a transaction that has met a migration would keep the next relay from streaming too.
        if migrates && random.bool() {
            sessions.finish_all().await?;
        }
        if random.u32(..4) > 0 {
            follow(env, env.name(), &relay).await?;
        }
        assert!(migrates || relay.count_lines("altered") == 0, "{}", relay.log_text());
        if random.bool() { relay.kill().await? } else { relay.expect_drain().await? }
    }
    let mut relay = env.start_relay().await?;
    sessions.finish_all().await?;
    env.execute(&format!("{} {}", events(TOO_MANY, "last"), bulk(1000))).await?;
    follow(env, env.name(), &relay).await?;
    relay.wait_log(PAUSED, LIMIT).await?;
    relay.expect_drain().await
}

/// After a restart, the server reads a large savepoint back from disk and streams it, but does not announce its rollback.
async fn roll_back_without_an_abort_message(env: &TestEnv) -> Result<()> {
    let (mut relay, open) = (env.start_relay().await?, env.sql().await?);
    open.batch_execute(&format!("begin; savepoint s; {} {}", events(1, "lost"), bulk(10_000))).await?;
    follow(env, env.name(), &relay).await?;
    relay.expect_drain().await?;
    let mut relay = env.start_relay().await?;
    open.batch_execute(&bulk(1)).await?;
    follow(env, env.name(), &relay).await?;
    open.batch_execute(&format!("rollback to s; {} commit", events(1, "kept"))).await?;
    follow(env, env.name(), &relay).await?;
    assert_eq!(relay.count_lines(PAUSED), 0, "{}", relay.log_text());
    relay.expect_drain().await
}

/// Waits until `relay` has read everything. If it stalls, the error has its state and that of both slots and their sessions.
async fn follow(env: &TestEnv, slot: &str, relay: &RelayProcess) -> Result<()> {
    let Err(error) = catch_up(env, slot).await else { return Ok(()) };
    let mut states = vec![format!("the relay of {slot}: {:?}", relay.status().await), relay.log_text()];
    for view in [
        "pg_replication_slots",
        "pg_stat_replication_slots",
        "pg_stat_replication",
        "pg_stat_activity",
        "postrider.relay",
    ] {
        let rows = env.text(&format!("select coalesce(json_agg(v)::text, '') from {view} v")).await;
        states.push(format!("{view}: {}", rows.unwrap_or_else(|error| format!("{error:#}"))));
    }
    Err(error.context(states.join("\n")))
}

/// The messages of each aggregate in order of arrival. Only exact copies are left out.
fn by_aggregate(deliveries: &[Delivery]) -> BTreeMap<Option<&str>, Vec<String>> {
    let (mut seen, mut aggregates) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
    for delivery @ Delivery { routing_key, properties, headers, body, .. } in deliveries {
        // The broker adds headers of its own.
        let headers: Vec<_> = headers.iter().filter(|(name, _)| !name.starts_with("x-")).collect();
        let message = format!("{routing_key} {properties:?} {headers:?} {}", String::from_utf8_lossy(body));
        if seen.insert(message.clone()) {
            aggregates.entry(delivery.text("aggregate_id")).or_default().push(message);
        }
    }
    aggregates
}

mod extended {
    use super::*;

    const VERSIONS: [u32; 3] = [14, 15, 18];

    #[tokio::test]
    async fn consumers_get_the_messages_of_protocol_1() -> Result<()> {
        for major in VERSIONS {
            let compared = compare(PostgresOptions::version(major)?, major.into(), 8).await;
            compared.with_context(|| format!("compare on PostgreSQL {major}"))?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn more_rounds_give_the_messages_of_protocol_1() -> Result<()> {
        for (seed, major) in (100..).zip(VERSIONS) {
            let compared = compare(PostgresOptions::version(major)?, seed, 40).await;
            compared.with_context(|| format!("compare seed {seed} on PostgreSQL {major}"))?;
        }
        Ok(())
    }
}
