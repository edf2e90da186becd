//! Each fatal problem prints a fix, and the relay runs after it is applied. The tests of the binary cover the other
//! problems.

use anyhow::{Context as _, Result};
use postrider_postgres::{Error, Reason, preflight};
use testenv::Postgres;

use crate::support::{LIMIT, TestEnv, expect_fatal, options, receives};

/// Breaks an initialized database, expects `reason`, and checks that the fix works.
async fn broken(name: &str, breaking: &str, reason: Reason) -> Result<()> {
    let env = TestEnv::ready(name).await?;
    // Run separately, because a transaction that has written cannot create a slot.
    for statement in breaking.split(';') {
        env.execute(statement).await?;
    }
    env.expect_problem_and_fix(reason).await
}

macro_rules! problems {
    ($($test:ident: $breaking:literal => $reason:ident;)*) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $test() -> Result<()> {
            broken(stringify!($test), $breaking, Reason::$reason).await
        })*
    };
}

problems! {
    slot_recreated_before_the_first_start: "
        select pg_drop_replication_slot('slot_recreated_before_the_first_start');
        insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('t', 'lost', 'e');
        select pg_create_logical_replication_slot('slot_recreated_before_the_first_start', 'pgoutput')"
        => SlotReplaced;
    slot_recreated_with_nothing_between: "
        select pg_drop_replication_slot('slot_recreated_with_nothing_between');
        select pg_create_logical_replication_slot('slot_recreated_with_nothing_between', 'pgoutput')"
        => SlotReplaced;
    slot_moved: "
        insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('t', 'lost', 'e');
        select pg_replication_slot_advance('slot_moved', pg_current_wal_lsn())" => SlotReplaced;
    slot_of_another_plugin: "
        select pg_drop_replication_slot('slot_of_another_plugin');
        select pg_create_logical_replication_slot('slot_of_another_plugin', 'test_decoding')" => SlotKind;
    publication_recreated: "
        drop publication postrider;
        create publication postrider for table postrider.outbox, postrider.command" => PublicationReplaced;
    cluster_replaced: "update postrider.relay set system_identifier = '1'" => SlotElsewhere;
    timeline_changed: "update postrider.relay set timeline = 7" => SlotElsewhere;
    role_without_privileges: "revoke all on postrider.relay from RELAY_ROLE" => Rights;
    quarantine_missing: "drop table postrider.quarantine" => NoSchema;
    role_without_the_quarantine: "revoke update on postrider.quarantine from RELAY_ROLE" => Rights;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_outbox_by_its_partitions() -> Result<()> {
    let env = TestEnv::empty("partitioned").await?;
    env.execute(
        "create schema postrider;
         create table postrider.outbox (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text,
           event_type text, payload json) partition by list (aggregate_type);
         create table postrider.t partition of postrider.outbox default;
         create table postrider.command (id int, verb text, argument jsonb, requested_by text, requested_at timestamptz);
         create publication postrider for table postrider.outbox, postrider.command",
    )
    .await?;
    let problem = expect_fatal(env.init().await)?;
    assert_eq!(problem.reason, Reason::PublicationByPartition, "{problem}");
    env.apply(&problem).await?;
    env.init().await?;
    let (_admin, mut stream) = env.run().await?;
    env.insert("whole").await?;
    receives(&mut stream, "whole").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_crash_is_not_mistaken_for_a_recreated_slot() -> Result<()> {
    let mut server = Postgres::start(options()).await?;
    let env = TestEnv::ready_on(&server, "crashed").await?;
    let (admin, mut stream) = env.run().await?;
    env.insert("read").await?;
    receives(&mut stream, "read").await?;
    testenv::eventually("the count to be recorded", LIMIT, async || {
        let inspection = preflight::check(&admin, &env.target, Some(stream.walsender_pid())).await?;
        Ok(inspection.record.filter(|record| record.decoded_txns > 0))
    })
    .await?;
    server.restart(testenv::Stop::Immediate).await?;
    drop(stream);
    let (_admin, mut stream) = env.run().await?;
    receives(&mut stream, "read").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_dropped_while_running() -> Result<()> {
    let env = TestEnv::ready("publication_dropped_while_running").await?;
    let (admin, mut stream) = env.run().await?;
    env.insert("before").await?;
    receives(&mut stream, "before").await?;
    env.execute("drop publication postrider").await?;
    env.insert("after").await?;
    let problem = expect_fatal(preflight::check(&admin, &env.target, Some(stream.walsender_pid())).await)?;
    assert_eq!(problem.reason, Reason::NoPublication, "{problem}");
    // Up to PostgreSQL 17, the stream fails with the same problem.
    if admin.version() < 18 {
        let failed = async {
            loop {
                if let Err(e) = stream.next().await {
                    return e;
                }
            }
        };

        match tokio::time::timeout(LIMIT, failed).await.context("the stream to fail")? {
            Error::Stop(problem) => assert_eq!(problem.reason, Reason::NoPublication, "{problem}"),
            e => panic!("{e}"),
        }
    }
    drop(stream);
    env.slot_is_free().await?;
    env.fix_and_stream(problem).await
}
