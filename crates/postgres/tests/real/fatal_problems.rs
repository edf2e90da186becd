//! Each fatal problem prints a fix, and the relay runs after it is applied.

use anyhow::{Context as _, Result};
use postrider_postgres::{Admin, Error, Reason, Server};
use testenv::PostgresOptions;

use crate::support::{LIMIT, RELAY, TestEnv, expect_fatal, options, receives, socket_url, start};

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
    slot_missing: "select pg_drop_replication_slot('slot_missing')" => NoSlot;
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
    slot_physical: "
        select pg_drop_replication_slot('slot_physical');
        select pg_create_physical_replication_slot('slot_physical')" => SlotKind;
    slot_of_another_plugin: "
        select pg_drop_replication_slot('slot_of_another_plugin');
        select pg_create_logical_replication_slot('slot_of_another_plugin', 'test_decoding')" => SlotKind;
    publication_missing: "drop publication postrider" => NoPublication;
    publication_recreated: "
        drop publication postrider;
        create publication postrider for table postrider.outbox, postrider.command" => PublicationReplaced;
    publication_without_the_table: "alter publication postrider drop table postrider.outbox"
        => PublicationWithoutTable;
    publication_without_insert: "alter publication postrider set (publish = 'update')"
        => PublicationWithoutInsert;
    publication_with_a_row_filter: "
        alter publication postrider set table postrider.outbox where (event_type = 'x'), postrider.command"
        => PublicationNarrowed;
    publication_with_a_column_list: "
        alter publication postrider set table postrider.outbox (id), postrider.command" => PublicationNarrowed;
    table_missing: "drop table postrider.outbox" => NoTable;
    cluster_replaced: "update postrider.relay set system_identifier = '1'" => SlotElsewhere;
    timeline_changed: "update postrider.relay set timeline = 7" => SlotElsewhere;
    slot_older_than_its_publication: "
        delete from postrider.relay;
        drop publication postrider;
        create publication postrider for table postrider.outbox, postrider.command" => PublicationYounger;
    role_without_privileges: "revoke all on postrider.relay from postrider_relay" => Rights;
    quarantine_missing: "drop table postrider.quarantine" => NoSchema;
    role_without_the_quarantine: "revoke update on postrider.quarantine from postrider_relay" => Rights;
    role_without_the_schema: "revoke all on schema postrider from postrider_relay" => Rights;
}

#[tokio::test(flavor = "multi_thread")]
async fn init_was_never_run() -> Result<()> {
    let env = TestEnv::empty("nothing_was_made").await?;
    env.expect_problem_and_fix(Reason::NoSchema).await
}

/// On a server without other slots it can be proven that the publication is older than the slot.
#[tokio::test(flavor = "multi_thread")]
async fn slot_not_recorded() -> Result<()> {
    let server = start(options()).await?;
    let env = TestEnv::ready_on(&server, "unrecorded").await?;
    env.execute("delete from postrider.relay").await?;
    env.expect_problem_and_fix(Reason::SlotUnrecorded).await?;
    env.slot_is_free().await?;
    env.execute("drop table postrider.relay").await?;
    env.expect_problem_and_fix(Reason::NoSchema).await
}

#[tokio::test(flavor = "multi_thread")]
async fn table_unlogged() -> Result<()> {
    let env = TestEnv::empty("table_unlogged").await?;
    // PostgreSQL does not allow an explicitly published table to become unlogged.
    env.execute("create publication postrider for all tables").await?;
    env.init().await?;
    env.execute("alter table postrider.outbox set unlogged").await?;
    env.expect_problem_and_fix(Reason::TableNotLogged).await
}

#[tokio::test(flavor = "multi_thread")]
async fn slot_of_another_database() -> Result<()> {
    let env = TestEnv::ready("slot_of_another_database").await?;
    let elsewhere = TestEnv::empty("another_database").await?;
    env.execute("select pg_drop_replication_slot('slot_of_another_database')").await?;
    elsewhere
        .execute("select pg_create_logical_replication_slot('slot_of_another_database', 'pgoutput')")
        .await?;
    env.expect_problem_and_fix(Reason::SlotKind).await
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_outbox_by_its_partitions() -> Result<()> {
    let env = TestEnv::empty("partitioned").await?;
    env.execute(
        "create schema postrider;
         create table postrider.outbox (id uuid default gen_random_uuid(), aggregate_type text, aggregate_id text,
           event_type text, payload json) partition by list (aggregate_type);
         create table postrider.t partition of postrider.outbox default;
         create table postrider.command (id int);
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
async fn slot_recreated_after_a_drain() -> Result<()> {
    let env = TestEnv::ready("slot_recreated_after_a_drain").await?;
    let (_admin, mut stream) = env.run().await?;
    env.insert("read").await?;
    receives(&mut stream, "read").await?;
    let end = env.inspect().await?.wal_lsn;
    env.close_at(stream, end).await?;
    recreate(&env).await?;
    env.expect_problem_and_fix(Reason::SlotReplaced).await
}

#[tokio::test(flavor = "multi_thread")]
async fn slot_recreated_after_a_kill() -> Result<()> {
    let env = TestEnv::ready("slot_recreated_after_a_kill").await?;
    let (admin, mut stream) = env.run().await?;
    env.insert("read").await?;
    receives(&mut stream, "read").await?;
    // The relay runs this check periodically.
    testenv::eventually("the count to be recorded", LIMIT, async || {
        let inspection = admin.check(&env.target, Some(stream.walsender_pid())).await?;
        Ok(inspection.record.filter(|record| record.decoded_txns > 0 && record.watermark.is_none()))
    })
    .await?;
    drop(stream);
    env.slot_is_free().await?;
    recreate(&env).await?;
    env.expect_problem_and_fix(Reason::SlotReplaced).await
}

async fn recreate(env: &TestEnv) -> Result<()> {
    let slot = env.target.slot();
    env.execute(&format!("select pg_drop_replication_slot('{slot}')")).await?;
    env.execute(&format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_crash_is_not_mistaken_for_a_recreated_slot() -> Result<()> {
    let mut server = start(options()).await?;
    let env = TestEnv::ready_on(&server, "crashed").await?;
    let (admin, mut stream) = env.run().await?;
    env.insert("read").await?;
    receives(&mut stream, "read").await?;
    testenv::eventually("the count to be recorded", LIMIT, async || {
        let inspection = admin.check(&env.target, Some(stream.walsender_pid())).await?;
        Ok(inspection.record.filter(|record| record.decoded_txns > 0))
    })
    .await?;
    server.restart(testenv::Stop::Immediate).await?;
    drop(stream);
    let (_admin, mut stream) = env.run().await?;
    receives(&mut stream, "read").await
}

#[tokio::test(flavor = "multi_thread")]
async fn slot_lost() -> Result<()> {
    let server = start(PostgresOptions { max_slot_wal_keep_size_mb: Some(1), ..options() }).await?;
    let env = TestEnv::ready_on(&server, "lost").await?;
    for _ in 0..4 {
        env.execute("create table if not exists filler (id int); insert into filler values (1)").await?;
        env.execute("select pg_switch_wal()").await?;
    }
    env.execute("checkpoint").await?;
    env.expect_problem_and_fix(Reason::SlotLost).await
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_level_replica() -> Result<()> {
    let mut server = start(PostgresOptions { wal_level: "replica", ..options() }).await?;
    let env = TestEnv::empty_on(&server, "replica").await?;
    if env.owner.version() >= 19 {
        // The slot raises the level without a restart.
        env.init().await?;
        let (_admin, mut stream) = env.run().await?;
        env.insert("decoded").await?;
        return crate::support::receives(&mut stream, "decoded").await;
    }
    let problem = expect_fatal(env.init().await)?;
    assert_eq!(problem.reason, Reason::WalLevel, "{problem}");
    assert_eq!(problem.cure, ["alter system set wal_level = 'logical'", "postrider init"]);
    env.execute(&problem.cure[0]).await?;
    drop(env);
    server.restart(testenv::Stop::Fast).await?;
    // Everything except the slot was created before the restart.
    let owner_url = socket_url(&server, "postgres", "replica");
    let owner = Admin::connect(&Server::parse(&owner_url)?).await?;
    let target = postrider_postgres::RelayTarget::new(
        "replica",
        "postrider",
        vec![postrider_postgres::TableName::default_outbox()],
    )?;
    let mut made = Vec::new();
    owner.init(&target, crate::support::INIT, &mut |progress| made.push(progress)).await?;
    assert!(made.len() > 5, "{made:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn role_that_may_not_replicate() -> Result<()> {
    let server = start(options()).await?;
    let env = TestEnv::ready_on(&server, "replicate").await?;
    env.execute(&format!("alter role {RELAY} noreplication")).await?;
    let problem = expect_fatal(env.run().await)?;
    assert_eq!(problem.reason, Reason::Rights, "{problem}");
    assert_eq!(problem.cure, ["alter role postrider_relay replication"]);
    env.fix_and_stream(problem).await
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_that_fail() -> Result<()> {
    let server = start(options()).await?;
    let env = TestEnv::ready_on(&server, "logins").await?;
    let login = async |url: &str| expect_fatal(Admin::connect(&Server::parse(url)?).await);

    let problem = login(&server.url(RELAY, "hunter2", "logins")).await?;
    assert_eq!(problem.reason, Reason::Password, "{problem}");
    assert_eq!(problem.cure, ["alter role postrider_relay password '<the password that is configured>'"]);
    assert!(!problem.to_string().contains("hunter2"), "{problem}");

    let without = server.url(RELAY, "", "logins").replace(":@", "@");
    assert_eq!(login(&without).await?.reason, Reason::Password);

    let problem = login(&server.url(RELAY, crate::support::RELAY_PASSWORD, "nowhere")).await?;
    assert_eq!(problem.reason, Reason::NoDatabase, "{problem}");
    env.execute(&problem.cure[0]).await?;

    env.execute(&format!("alter role {RELAY} nologin")).await?;
    let problem = expect_fatal(env.run().await)?;
    assert_eq!(problem.reason, Reason::Login, "{problem}");
    env.fix_and_stream(problem).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_dropped_while_running() -> Result<()> {
    let env = TestEnv::ready("publication_dropped_while_running").await?;
    let (admin, mut stream) = env.run().await?;
    env.insert("before").await?;
    receives(&mut stream, "before").await?;
    env.execute("drop publication postrider").await?;
    env.insert("after").await?;
    let problem = expect_fatal(admin.check(&env.target, Some(stream.walsender_pid())).await)?;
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
