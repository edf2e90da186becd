//! Changes to the capture trigger or its sequence never lose an event silently.

use anyhow::Result;

use super::fixture::load;
use crate::support::{LIMIT, TestEnv, expect, expect_fatal_error, wait_fatal_error};

const OUTBOX: &str = "postrider.outbox";
const TRIGGER: &str = "select quote_ident(tgname) from pg_trigger where tgrelid = 'postrider.outbox'::regclass and tgdeferrable";
const SEQUENCE: &str = "select pg_get_serial_sequence('postrider.captured', 'seq')";

mod versioned {
    use super::*;

    #[tokio::test]
    async fn a_trigger_that_was_disabled_for_a_while_is_a_gap() -> Result<()> {
        let env = TestEnv::polling("disabled trigger").await?;
        let trigger = env.text(TRIGGER).await?;
        env.execute(&format!("alter table {OUTBOX} disable trigger {trigger}")).await?;
        env.write_event().await?;
        env.execute(&format!("alter table {OUTBOX} enable always trigger {trigger}")).await?;
        env.expect_repairable_gap("trigger_changed", OUTBOX).await?;
        let mut relay = env.start_relay().await?;
        env.prune_until(OUTBOX, &[]).await?;
        relay.expect_drain().await
    }
}

#[tokio::test]
async fn init_replaces_a_trigger_of_an_earlier_release_under_load_without_a_gap() -> Result<()> {
    let env = TestEnv::polling("outdated trigger").await?;
    let (trigger, slot) = (env.text(TRIGGER).await?, env.name());
    env.execute(&format!(
        "drop trigger {trigger} on {OUTBOX};
         create constraint trigger {trigger} after insert on {OUTBOX} initially deferred
             for each row execute function postrider.capture('{slot}', '1');
         alter table {OUTBOX} enable always trigger {trigger};
         select postrider.check_coverage('{slot}', null, 'record'); select postrider.store_gaps('{slot}', '[]')"
    ))
    .await?;
    let outdated = format!("select count(*)::text from postrider.outdated_triggers('{slot}')");
    assert_eq!(env.text(&outdated).await?, "1");
    let mut writer = env.write(&load());
    writer.wait_events(50, LIMIT).await?;
    expect(&env.admin, "init", 0).await?;
    let relay = env.start_relay().await?;
    writer.wait_events(50, LIMIT).await?;
    writer.stop().await?;
    assert_eq!(env.text(&outdated).await?, "0");
    assert_eq!(env.gap_causes().await?, "");
    env.verify_polled(relay).await
}

#[tokio::test]
async fn a_dropped_trigger_stops_the_relay_and_is_a_gap() -> Result<()> {
    let mut env = TestEnv::polling("dropped trigger").await?;
    env.set("recover.auto", "false");
    let mut relay = env.start_relay().await?;
    env.execute(&format!("drop trigger {} on {OUTBOX}", env.text(TRIGGER).await?)).await?;
    env.write_event().await?;
    wait_fatal_error(&mut relay, &["trigger", OUTBOX, "cure: postrider recover"]).await?;
    let (findings, _) = expect(&env.program, "doctor", 1).await?;
    assert!(findings.contains("trigger"), "{findings}");
    expect(&env.admin, "init", 0).await?;
    env.expect_repairable_gap("trigger_changed", OUTBOX).await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn a_trigger_that_was_disabled_on_one_partition_is_a_gap() -> Result<()> {
    let mut env = TestEnv::polling("partition trigger").await?;
    env.execute(
        "create table o (like postrider.outbox including defaults) partition by list (aggregate_type);
         alter table o drop due_at",
    )
    .await?;
    env.set("outbox.table", "postrider.outbox,public.o");
    expect(&env.admin, "init", 0).await?;
    env.execute("create table leaf partition of o default").await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&env.write_event_into("leaf").await?).await?;
    relay.expect_drain().await?;
    assert_eq!(env.gap_causes().await?, "");
    let trigger = env.text(TRIGGER).await?;
    env.prune_until("o", &[]).await?;
    env.execute(&format!("alter table leaf disable trigger {trigger}")).await?;
    env.write_event_into("o").await?;
    env.execute(&format!("alter table leaf enable always trigger {trigger}")).await?;
    env.expect_repairable_gap("trigger_changed", "o").await
}

#[tokio::test]
async fn a_reset_or_cached_sequence_stops_the_relay_until_it_is_fixed() -> Result<()> {
    let env = TestEnv::polling("sequence").await?;
    let sequence = env.text(SEQUENCE).await?;
    env.execute(&format!("alter sequence {sequence} cache 10")).await?;
    env.apply_fixes(&expect_fatal_error(&env.program, &["sequence"]).await?).await?;

    let mut relay = env.start_relay().await?;
    env.write_some().await?;
    env.wait_acknowledged().await?;
    env.execute(&format!("alter sequence {sequence} restart")).await?;
    env.write_some().await?;
    let error = wait_fatal_error(&mut relay, &["sequence"]).await?;
    // These numbers are new again, but their events must not overtake the others.
    env.write_some().await?;
    env.apply_fixes(&error).await?;
    env.write_some().await?;
    env.verify_polled(env.start_relay().await?).await
}

#[tokio::test]
async fn the_sequence_is_checked_while_the_outbox_is_renamed() -> Result<()> {
    let env = TestEnv::polling("renamed sequence").await?;
    let sequence = env.text(SEQUENCE).await?;
    let mut relay = env.start_relay().await?;
    env.execute(&format!("alter table {OUTBOX} rename to renamed; alter sequence {sequence} cache 10"))
        .await?;
    wait_fatal_error(&mut relay, &["captured_seq_seq was altered"]).await?;
    Ok(())
}
