//! `init --source` changes the source while relays run and applications write.

use anyhow::{Context as _, Result, ensure};
use testenv::eventually;

use super::fixture::{event, load};
use crate::support::{LIMIT, TestEnv, command, expect};

mod versioned {
    use super::*;

    #[tokio::test]
    async fn switching_under_load_keeps_the_order_of_live_and_quarantined_events() -> Result<()> {
        let mut env = TestEnv::polling("switching").await?;
        env.set("quarantine.auto_retry", "false");
        env.set("retry.attempts", "1");
        env.execute("alter role RELAY_ROLE replication").await?;
        let relay = env.start_relay().await?;
        let mut writer = env.write(&load());
        let late = env.scope.named("late");
        env.execute(&event("a", 1, &format!("'{late}'"))).await?;
        for (seq, source) in (2..).zip(["wal", "polling", "wal", "polling"]) {
            // A switch gives up rather than block writers for long, which can happen on a busy machine.
            eventually("the switch", LIMIT, async || {
                let output = command(&env.admin, &format!("init --source {source}")).await?;
                ensure!(
                    output.code == Some(0) || BUSY.iter().any(|busy| output.stderr.contains(busy)),
                    "{output}"
                );
                Ok((output.code == Some(0)).then_some(()))
            })
            .await
            .with_context(|| relay.log_text())?;
            env.expect_source(source).await?;
            env.execute(&event("a", seq, "null")).await?;
            writer.wait_events(50, LIMIT).await?;
            env.wait_acknowledged().await.with_context(|| relay.log_text())?;
            assert_eq!(env.gap_causes().await?, "", "after switch {seq} to {source}");
        }
        writer.stop().await?;
        env.wait_states(&[("a", "parked"); 5]).await?;
        env.queue.bind(&late, "#").await?;
        env.retry("--all").await?;
        env.verify_polled(relay).await
    }
}

/// The errors of a switch that gave up waiting for the relay or for writers.
const BUSY: [&str; 2] = ["did not deliver all events", "open transactions are using the outbox"];

#[tokio::test]
async fn a_switch_is_refused_while_events_are_undelivered() -> Result<()> {
    let env = TestEnv::polling("switch refused").await?;
    env.execute("alter role RELAY_ROLE replication").await?;
    for (old, new) in [("polling", "wal"), ("wal", "polling")] {
        env.write_some().await?;
        let switch = format!("init --source {new}");
        let (_, error) = expect(&env.admin, &switch, 1).await?;
        assert!(error.contains(BUSY[0]), "{error}");
        env.expect_source(old).await?;
        let mut relay = env.start_relay().await?;
        env.wait_acknowledged().await?;
        expect(&env.admin, &switch, 0).await?;
        relay.expect_drain().await?;
    }
    env.verify_polled(env.start_relay().await?).await
}

impl TestEnv {
    /// Checks that the database has the objects of `source` and none of the other source.
    async fn expect_source(&self, source: &str) -> Result<()> {
        let query =
            "select format('%s pollers, %s triggers, %s slots', (select count(*) from postrider.poller),
            (select count(*) from pg_trigger where tgrelid = 'postrider.outbox'::regclass and tgdeferrable),
            (select count(*) from pg_replication_slots where database = current_database()))";
        let expected =
            if source == "wal" { "0 pollers, 0 triggers, 1 slots" } else { "1 pollers, 1 triggers, 0 slots" };
        assert_eq!(self.text(query).await?, expected);
        Ok(())
    }
}

#[tokio::test]
async fn a_switch_is_refused_if_it_would_leave_out_a_table() -> Result<()> {
    let env = TestEnv::polling("switch tables").await?;
    env.execute("create table second (like postrider.outbox including all); alter table second drop due_at")
        .await?;
    let both = env.admin.clone().set("outbox.table", "postrider.outbox,public.second");
    expect(&both, "init", 0).await?;
    for source in ["wal", "polling"] {
        let switch = format!("init --source {source}");
        let (_, error) = expect(&env.admin, &switch, 1).await?;
        assert!(error.contains("which outbox.table does not list"), "{error}");
        expect(&both, &switch, 0).await?;
        env.expect_source(source).await?;
    }
    Ok(())
}
