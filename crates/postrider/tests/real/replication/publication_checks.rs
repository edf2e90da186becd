//! Publications and tables that are wrong when a relay starts.

use anyhow::Result;
use testenv::Scope;

use crate::support::{TestEnv, Version, expect, expect_fatal_error};

#[tokio::test]
async fn no_publication_is_a_stop() -> Result<()> {
    let env = TestEnv::new("no publication").await?;
    env.execute(&format!("drop publication {}", env.name())).await?;
    let says = format!("the publication {} does not exist", env.name());
    let stop = env.expect_error_and_fix(&[&says, "it must be older than the slot"]).await?;
    assert_eq!(stop.fixes, ["postrider recover"]);
    Ok(())
}

/// The slot of somebody who made it by hand and thought of the publication later.
async fn check_younger(version: Version) -> Result<()> {
    let env = TestEnv::on_version(version, "younger publication").await?;
    let name = env.name();
    env.execute(&format!(
        "drop publication {name}; select pg_drop_replication_slot('{name}'); delete from postrider.relay"
    ))
    .await?;
    env.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;
    env.execute(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type)
               values ('order', 'between', 'placed');
             create publication {name} for table postrider.outbox with (publish = 'insert')"
    ))
    .await?;
    let stop = env.expect_error_and_fix(&["may be younger than the slot", "postrider recover"]).await?;
    assert_eq!(stop.fixes, ["postrider recover"]);
    Ok(())
}

#[tokio::test]
async fn a_publication_younger_than_the_slot_is_a_stop() -> Result<()> {
    check_younger(Version::Installed).await
}

#[tokio::test]
async fn a_publication_younger_than_the_slot_is_a_stop_on_18() -> Result<()> {
    check_younger(Version::V18).await
}

#[tokio::test]
async fn a_table_that_is_missing_unlogged_or_published_by_partition_is_a_stop() -> Result<()> {
    let env = TestEnv::new("wrong table").await?;
    let name = env.name();
    env.execute("drop table postrider.outbox").await?;
    let stop = env.expect_error_and_fix(&["the table postrider.outbox does not exist"]).await?;
    assert!(stop.fixes[0].starts_with("create table postrider.outbox ("), "{:?}", stop.fixes);
    assert_eq!(stop.fixes[1..], [format!("alter publication {name} add table postrider.outbox")]);

    // One thing after the other: Postgres publishes no unlogged table.
    env.execute(&format!(
        "alter publication {name} drop table postrider.outbox; alter table postrider.outbox set unlogged"
    ))
    .await?;
    let stop = expect_fatal_error(&env.rig.program, &["the table postrider.outbox is unlogged"]).await?;
    assert_eq!(stop.fixes, ["alter table postrider.outbox set logged"]);
    env.apply_fixes(&stop).await?;
    env.expect_error_and_fix(&["does not cover the table postrider.outbox"]).await?;

    env.execute(&format!(
        "alter table postrider.outbox rename to outbox_1;
             alter publication {name} drop table postrider.outbox_1;
             create table postrider.outbox (like postrider.outbox_1 including defaults)
               partition by list (aggregate_type);
             alter table postrider.outbox attach partition postrider.outbox_1 default;
             alter publication {name} set (publish_via_partition_root = false);
             alter publication {name} add table postrider.outbox"
    ))
    .await?;
    let stop = env.expect_error_and_fix(&["under the names of its partitions"]).await?;
    assert_eq!(stop.fixes, [format!("alter publication {name} set (publish_via_partition_root = true)")]);
    Ok(())
}

#[tokio::test]
async fn a_database_without_anything_is_told_what_to_do_step_by_step() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("nothing").await?).await?;
    // The role exists, as on every server where another database has a relay.
    env.execute(postrider_postgres::SCHEMA_SQL).await?;
    env.rig.grant().await?;
    env.execute("drop schema postrider cascade").await?;

    let first = expect_fatal_error(&env.rig.program, &["the schema postrider is not complete"]).await?;
    assert_eq!(first.fixes, ["postrider init"]);
    let (printed, _) = expect(&env.rig.admin, "init", 0).await?;
    assert!(printed.contains(": created") && !printed.contains(": present"), "{printed}");
    // `init` makes no roles: the relay may not look, and is told the rights that it needs.
    let stop = env.expect_error_and_fix(&["SQLSTATE 42501", "lacks a right in the schema postrider"]).await?;
    assert_eq!(stop.fixes[0], "grant usage on schema postrider to postrider_relay");
    Ok(())
}
