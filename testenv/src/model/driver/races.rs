//! Runs a decision while the application writes and something else happens.
//!
//! The pauses here only vary the interleaving. The model accepts the result of every interleaving.

use std::cell::Cell;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use tokio::time::sleep;

use super::Driver;
use super::commands::Finished;
use super::database::{self, ADMIN, OPERATOR, WRITER};
use crate::eventually;
use crate::model::reference::{EventId, Wait};
use crate::model::step::{Activity, BURST, Decision, QueueAction, RelayName, Request, Selector, Shape};

/// The pause between two events of the unrelated traffic, and their greatest number.
const TRAFFIC_PAUSE: Duration = Duration::from_millis(10);
const TRAFFIC_MAX: usize = 100;

/// About as long as a command needs to reach its decision, and a relay to send a rejected message again.
const OVERLAP: Duration = Duration::from_millis(250);
/// About as long as a relay needs to start an automatic retry.
const AUTO_RETRY_PAUSE: Duration = Duration::from_millis(1200);
/// How long a command may take to reach the lock before the race continues without it.
const LOCK_WAIT: Duration = Duration::from_secs(2);

impl Driver<'_> {
    pub(super) async fn decide_during(
        &mut self,
        (decision, name, selector): (Decision, RelayName, Selector),
        activity: Activity,
        wait: Wait,
        due: SystemTime,
    ) -> Result<Finished> {
        let command = match decision {
            Decision::Discard => self.request(Request::Discard, name, selector, wait)?,
            Decision::Cancel => self.request(Request::Cancel, name, selector, wait)?,
            Decision::Erase => self.erase(selector, wait),
        };
        let (writer, locker) = (self.clusters.connect(WRITER).await?, self.clusters.connect(ADMIN).await?);
        if activity == Activity::FallDue {
            sleep(due.duration_since(SystemTime::now() + OVERLAP).unwrap_or_default()).await;
        }
        // A message is at the broker for only a millisecond, so chance alone would hardly ever make a decision meet
        // one. In half of the races, the decision is therefore delayed by the lock that it shares with the relay.
        let is_delayed = !matches!(activity, Activity::Bind(_) | Activity::FallDue) && fastrand::bool();
        if is_delayed {
            locker.batch_execute("begin; select from postrider.relay for no key update").await?;
        }
        let (outbox, is_decided) = (self.outbox, Cell::new(false));
        let traffic = async {
            let mut ids = Vec::new();
            while !is_decided.get() && ids.len() < TRAFFIC_MAX {
                let id = database::probe_id();
                writer.batch_execute(&outbox.probe(&id)).await.context("write the traffic")?;
                ids.push(id);
                sleep(TRAFFIC_PAUSE).await;
            }
            anyhow::Ok(ids)
        };
        let decide = async {
            pause_up_to(if matches!(activity, Activity::Bind(_)) { AUTO_RETRY_PAUSE } else { OVERLAP }).await;
            let finished = command.run().await;
            is_decided.set(true);
            finished
        };
        let act = async {
            if !is_delayed {
                pause_up_to(OVERLAP).await;
                return self.act(activity, name, due).await;
            }
            let query = "select exists (select from pg_stat_activity where usename = $1 and wait_event_type = 'Lock')";
            let is_waiting =
                async || Ok(self.admin.query_one(query, &[&OPERATOR]).await?.get::<_, bool>(0).then_some(()));
            _ = eventually("the command to wait for the lock", LOCK_WAIT, is_waiting).await;
            let release = async {
                pause_up_to(OVERLAP).await;
                anyhow::Ok(locker.batch_execute("commit").await?)
            };
            tokio::try_join!(self.act(activity, name, due), release).map(drop)
        };
        let (traffic, finished, ()) = tokio::try_join!(traffic, decide, act)?;
        self.traffic = traffic;
        Ok(finished)
    }

    async fn act(&mut self, activity: Activity, name: RelayName, due: SystemTime) -> Result<()> {
        match activity {
            Activity::Emit(label, aggregate, route) => {
                for event in (0..BURST).map(|number| EventId(label, number)) {
                    let (ids, aggregate) = ([database::row_id(event)], database::aggregate_id(aggregate));
                    let insert = self.outbox.insert(&ids, aggregate, route.word(), Shape::Plain, "null");
                    self.writer.batch_execute(&insert).await?;
                    self.ids.insert(event, database::row_id(event));
                    pause_up_to(OVERLAP / 3).await;
                }
            }
            Activity::Drain(route) => self.change_queue(QueueAction::Drain, name, route).await?,
            Activity::Bind(route) => self.change_queue(QueueAction::Bind, name, route).await?,
            Activity::FallDue => sleep(due.duration_since(SystemTime::now()).unwrap_or_default()).await,
            Activity::Takeover => self.take_over(name).await?,
        }
        Ok(())
    }
}

async fn pause_up_to(limit: Duration) {
    sleep(limit.mul_f64(fastrand::f64())).await;
}
