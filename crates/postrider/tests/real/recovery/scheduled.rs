//! Scheduled events and their cancellations survive the loss of the slot.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use testenv::consumer::drain;

use crate::support::{TestEnv, expect};

/// Events that are due tomorrow. Some are stored by a relay before an incident, and others are still unread then.
pub(crate) struct Reminders {
    pending: BTreeSet<String>,
    to_cancel: String,
}

async fn schedule(env: &TestEnv) -> Result<String> {
    env.text("select postrider.emit('reminder', '1', 'due', '{}', due_at => now() + interval '1 day')::text")
        .await
}

async fn cancel(env: &TestEnv, id: &str) -> Result<()> {
    env.execute(&format!("select postrider.cancel('{id}')")).await
}

impl Reminders {
    /// Schedules three events, cancels one, and waits until the running relay has stored them.
    pub(crate) async fn store(env: &TestEnv) -> Result<Self> {
        let (pending, to_cancel) = (schedule(env).await?, schedule(env).await?);
        cancel(env, &schedule(env).await?).await?;
        env.wait_acknowledged().await?;
        Ok(Self { pending: [pending].into(), to_cancel })
    }

    /// Schedules two more events while no relay runs, and cancels one of them and a stored one.
    pub(crate) async fn add_unread(&mut self, env: &TestEnv) -> Result<()> {
        self.pending.insert(schedule(env).await?);
        cancel(env, &schedule(env).await?).await?;
        cancel(env, &self.to_cancel).await
    }

    /// Checks that the running relay has sent none early, and that it sends exactly the pending ones on request.
    /// Returns the bodies of the other messages in the order of their first delivery.
    pub(crate) async fn verify(&self, env: &TestEnv) -> Result<Vec<String>> {
        env.wait_acknowledged().await?;
        let mut others = Vec::new();
        for delivery in drain(&env.queue).await? {
            let body = String::from_utf8(delivery.body.clone())?;
            ensure!(body != "{}", "a scheduled event was sent early: {delivery:?}");
            if !others.contains(&body) {
                others.push(body);
            }
        }
        expect(&env.admin, "scheduled send --all", 0).await?;
        env.wait_rows("every row to be final", |rows| {
            rows.iter()
                .all(|row| matches!(row["state"].as_str(), Some("delivered" | "discarded" | "cancelled")))
        })
        .await?;
        let sent = drain(&env.queue).await?.iter().map(|delivery| delivery.message_id().to_owned()).collect();
        assert_eq!(self.pending, sent);
        Ok(others)
    }
}

#[tokio::test]
async fn scheduled_events_and_cancellations_survive_a_lost_slot() -> Result<()> {
    let env = TestEnv::new("scheduled gap").await?;
    let mut relay = env.start_relay().await?;
    let mut reminders = Reminders::store(&env).await?;
    relay.expect_drain().await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    reminders.add_unread(&env).await?;
    expect(&env.admin, "recover", 0).await?;
    let mut relay = env.start_relay().await?;
    reminders.verify(&env).await?;
    relay.expect_drain().await
}
