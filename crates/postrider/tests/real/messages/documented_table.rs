//! What the operator's manual says, done.

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;

use crate::support::{Section, TestEnv, command, expect};

#[tokio::test]
async fn the_outbox_of_somebody_else_is_carried_as_the_manual_has_it() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("manual outbox").await?).await?;
    let section = Section::of_manual("The outbox you have")?;
    let file = std::env::temp_dir().join(format!("{}.toml", env.name()));
    std::fs::write(&file, section.code_block("toml")?).context("write the configuration")?;
    env.rig.admin = env.rig.admin.clone().env("POSTRIDER_CONFIG", &file);
    env.rig.program = env.rig.program.clone().env("POSTRIDER_CONFIG", &file);
    env.execute(section.code_block("sql")?).await?;
    expect(&env.rig.admin, "init", 0).await?;
    let functions = "select count(*)::text from pg_proc where pronamespace = 'postrider'::regnamespace";
    assert_eq!(env.text(functions).await?, "0", "there is no outbox of ours to write into");
    env.rig.grant().await?;

    let doctor = command(&env.rig.admin, "doctor").await?.stdout;
    ensure!(!doctor.contains("has no column"), "{doctor}");
    let mut relay = env.start_relay().await?;
    let insert = "insert into shop.events values (gen_random_uuid(), 42, 'a.b', '{}', 'ACME') returning event_id::text";
    let id = env.text(insert).await?;
    let delivery = env.next_message().await?;
    assert_eq!((delivery.message_id(), &*delivery.routing_key), (&*id, "acme.customer.a%2Eb"));
    assert_eq!((delivery.text("aggregate_id"), delivery.text("x-tenant")), (Some("42"), Some("ACME")));
    relay.expect_drain().await?;
    std::fs::remove_file(&file).context("remove the configuration")
}
