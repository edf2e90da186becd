//! What the HTTP pages and the metrics are told of a turn: whether the relay is ready, and why it is not.

use std::time::{Duration, Instant};

use postrider_rabbitmq::State;
use postrider_relay::Snapshot;
use tracing::warn;

use super::Shell;
use crate::http::health::{Health, NotReady};
use crate::run::log_messages;
use crate::run::replication::Loss;

/// How often the board is written while nothing changes.
pub(super) const PUBLISH_EVERY: Duration = Duration::from_millis(250);
/// How often it may be written at all: a busy loop turns thousands of times a second.
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl Shell {
    pub(super) fn publish_health(&mut self) {
        self.board.turn();
        let now = Instant::now();
        if self.published.is_some_and(|(at, _)| now < at + LOOK_EVERY) {
            return;
        }
        let snapshot = self.relay.snapshot(self.now());
        if self.streaming && !snapshot.quarantine_away {
            self.tally.expect(snapshot.quarantine_events);
        }
        let (ready, detail) = self.readiness(&snapshot);
        let due = |(at, was): (Instant, Result<(), NotReady>)| was != ready || now >= at + PUBLISH_EVERY;
        if self.published.is_none_or(due) {
            if ready == Err(NotReady::Stalled) && self.published.is_none_or(|(_, was)| was != ready) {
                warn!("not ready: {detail}");
            }
            self.published = Some((now, ready));
            let (relay, slot) = (Some(snapshot), self.slot.clone());
            self.board.publish(Health { ready, detail, relay, slot });
        }
    }

    /// The last publication: nothing turns any more.
    pub(super) fn publish_end(&self, detail: &str) {
        let (relay, slot) = (Some(self.relay.snapshot(self.now())), self.slot.clone());
        self.board.publish(Health { ready: Err(NotReady::Draining), detail: detail.to_owned(), relay, slot });
    }

    fn readiness(&self, snapshot: &Snapshot) -> (Result<(), NotReady>, String) {
        if snapshot.draining {
            return (Err(NotReady::Draining), "the relay is draining".to_owned());
        }
        if !self.streaming {
            return match &self.loss {
                None => (Err(NotReady::Starting), "nothing has answered yet".to_owned()),
                Some(Loss::Standby { pid: Some(pid) }) => {
                    (Err(NotReady::Standby), format!("the slot is held by process {pid} of the server"))
                }
                Some(Loss::Standby { pid: None }) => (Err(NotReady::Standby), "the slot is held".to_owned()),
                Some(Loss::Outage(text)) => (Err(NotReady::Postgres), text.clone()),
            };
        }
        let Some(trouble) = snapshot.trouble(self.stalled_after) else {
            return match &self.unsendable {
                Some(next) if next.is_told => (Err(NotReady::Postgres), next.stop.to_string()),
                Some(next) => (Err(NotReady::Postgres), next.stop.what.clone()),
                None => (Ok(()), String::new()),
            };
        };
        let detail = match (&self.broker, NotReady::from(trouble)) {
            (None, NotReady::Broker) => {
                return (Err(NotReady::Starting), "no broker has answered yet".to_owned());
            }
            (Some(State::Down(outage)), NotReady::Broker) => outage.to_string(),
            (Some(State::Blocked { reason }), NotReady::Blocked) => reason.clone(),
            (_, NotReady::Held) => {
                let why = snapshot.hold.map_or("", log_messages::hold);
                format!(
                    "events held: {}, for {why}; the log names each with its reason",
                    snapshot.held_events
                )
            }
            (_, NotReady::Postgres) => {
                let Some(why) = &self.quarantine_loss else {
                    return (Err(NotReady::Postgres), "the quarantine table has not answered yet".to_owned());
                };
                format!("the quarantine table does not answer: {why}")
            }
            (_, NotReady::Stalled) => format!(
                "an event has been outstanding for {} s, longer than http.stalled_after_ms; `postrider tail` shows what \
                 becomes of it",
                snapshot.oldest.unwrap_or_default().as_secs()
            ),
            (_, reason) => reason.as_str().to_owned(),
        };
        (Err(NotReady::from(trouble)), detail)
    }
}
