//! The checks of the publication and the outbox table at startup.

use anyhow::Result;
use testenv::Scope;

use crate::support::{TestEnv, expect, expect_fatal_error};

#[tokio::test]
async fn missing_publication_is_fatal() -> Result<()> {
    let env = TestEnv::new("no publication").await?;
    env.execute(&format!("drop publication {}", env.name())).await?;
    let phrases = format!("the publication {} does not exist", env.name());
    let error = env.expect_error_and_fix(&[&phrases, "must be older than the slot"]).await?;
    assert_eq!(error.fixes, ["postrider recover"]);
    Ok(())
}

#[tokio::test]
async fn missing_unlogged_or_wrongly_published_table_is_fatal() -> Result<()> {
    let env = TestEnv::new("wrong table").await?;
    let name = env.name();
    env.execute("drop table postrider.outbox").await?;
    let error = env.expect_error_and_fix(&["the table postrider.outbox does not exist"]).await?;
    assert!(error.fixes[0].starts_with("create table postrider.outbox ("), "{:?}", error.fixes);
    assert_eq!(error.fixes[1..], [format!("alter publication {name} add table postrider.outbox")]);

    // An unlogged table cannot be in a publication, so this case needs two fixes in turn.
    env.execute(&format!(
        "alter publication {name} drop table postrider.outbox; alter table postrider.outbox set unlogged"
    ))
    .await?;
    let error = expect_fatal_error(&env.program, &["the table postrider.outbox is unlogged"]).await?;
    assert_eq!(error.fixes, ["alter table postrider.outbox set logged"]);
    env.apply_fixes(&error).await?;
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
    let error = env.expect_error_and_fix(&["under the names of its partitions"]).await?;
    assert_eq!(error.fixes, [format!("alter publication {name} set (publish_via_partition_root = true)")]);
    Ok(())
}

#[tokio::test]
async fn printed_fixes_set_up_an_empty_database() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("nothing").await?).await?;
    // Create only the role, as on a server where another database already has a relay.
    env.execute(postrider_postgres::SCHEMA_SQL).await?;
    env.grant().await?;
    env.execute("drop schema postrider cascade").await?;

    let first = expect_fatal_error(&env.program, &["is not set up for a relay"]).await?;
    assert_eq!(first.fixes, ["postrider init"]);
    let (printed, _) = expect(&env.admin, "init", 0).await?;
    assert!(printed.contains(": created") && !printed.contains(": present"), "{printed}");
    // The role has no privileges on the new schema, so the relay prints the necessary grants.
    let error =
        env.expect_error_and_fix(&["SQLSTATE 42501", "lacks a privilege in the schema postrider"]).await?;
    assert_eq!(error.fixes[0], env.with_roles("grant usage on schema postrider to RELAY_ROLE"));
    Ok(())
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn publication_created_after_the_slot_is_fatal() -> Result<()> {
        let env = TestEnv::new("younger publication").await?;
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
        let error = env.expect_error_and_fix(&["may be younger than the slot", "postrider recover"]).await?;
        assert_eq!(error.fixes, ["postrider recover"]);
        Ok(())
    }
}
