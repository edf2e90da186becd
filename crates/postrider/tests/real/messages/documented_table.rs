//! Runs the documentation's example of mapping an existing outbox table.

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;

use crate::support::{Section, TestEnv, command, expect};

#[tokio::test]
async fn documented_custom_table_example_works() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("manual outbox").await?).await?;
    let section = Section::find("existing-tables.md", "Mapping a table")?;
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(&file, section.code_block("toml")?).context("write the configuration")?;
    env.admin = env.admin.clone().env("POSTRIDER_CONFIG", &file);
    env.program = env.program.clone().env("POSTRIDER_CONFIG", &file);
    env.execute(section.code_block("sql")?).await?;
    expect(&env.admin, "init", 0).await?;
    let functions = "select count(*)::text from pg_proc where proname = 'emit'";
    assert_eq!(env.text(functions).await?, "0", "postrider.emit is not created for a custom table");
    env.grant().await?;

    let doctor = command(&env.admin, "doctor").await?.stdout;
    ensure!(!doctor.contains("has no column"), "{doctor}");
    let mut relay = env.start_relay().await?;
    let insert = "insert into shop.events values (gen_random_uuid(), 42, 'a.b', '{}', 'ACME') returning event_id::text";
    let id = env.text(insert).await?;
    let delivery = env.next_message().await?;
    assert_eq!((delivery.message_id(), &*delivery.routing_key), (&*id, "acme.customer.a%2Eb"));
    assert_eq!((delivery.text("aggregate_id"), delivery.text("x-tenant")), (Some("42"), Some("ACME")));
    relay.expect_drain().await?;
    Ok(())
}
