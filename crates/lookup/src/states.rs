//! Says where each event is, and what to do next.

pub mod judge;

use postrider_relay::Position;
use postrider_terminal::suggest;
use serde::Serialize;

use crate::events::Place;
use crate::routes::Route;

/// Where an event is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Delivered,
    Pending,
    Waiting,
    Scheduled,
    Cancelled,
    Quarantined,
    Discarded,
    Filtered,
    #[default]
    Unknown,
}

/// One element of the `--json` output.
#[derive(Default, Serialize)]
#[expect(clippy::struct_field_names, reason = "the fields are JSON keys")]
pub struct Event {
    /// Null if ids are derived from positions and the relay has not stored the event.
    pub message_id: Option<String>,
    pub state: State,
    /// The id of the outbox row.
    pub id: Option<String>,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub event_type: Option<String>,
    /// The due time, if that has passed. Otherwise the event's time, or its commit time if only the quarantine has it.
    pub time: Option<String>,
    due_at: Option<String>,
    /// Null unless the quarantine table has the event.
    position: Option<String>,
    /// Why the event is or will be quarantined.
    pub reason: Option<String>,
    /// Whether this is the undelivered copy of a replay.
    pub replay: bool,
    /// Whether the outbox still has the row, so that the event can be replayed.
    pub in_outbox: bool,
    /// One for each message of the event.
    pub routes: Vec<Route>,
    /// The queues of all routes, or null if they are unknown.
    pub queues: Option<Vec<String>>,
    pub detail: String,
    pub next_step: Option<String>,
    /// The described consumers that have it or should have it.
    pub consumers: Vec<AtConsumer>,
    /// Where the outbox row is.
    #[serde(skip)]
    pub place: Option<Place>,
    #[serde(skip)]
    pub stored_at: Option<Position>,
    /// The later of its row's time and its due time, in microseconds since the Unix epoch.
    #[serde(skip)]
    pub time_us: Option<i64>,
    /// The row does not match `outbox.only` now.
    #[serde(skip)]
    is_filtered: bool,
    /// The route that the configuration gives now, if it differs from the stored one.
    #[serde(skip)]
    pub new_route: Option<String>,
}

/// Stands for the command that replays the event in [`Event::next_step`], so that equal steps can be printed once.
pub const REPLAY: &str = "\0";

impl Event {
    pub fn aggregate(&self) -> Option<String> {
        Some(format!("{}/{}", self.aggregate_type.as_ref()?, self.aggregate_id.as_ref()?))
    }

    pub fn own_next_step(&self) -> Option<String> {
        let (step, id) = (self.next_step.as_ref()?, self.id.as_deref().unwrap_or("ID"));
        // No command accepts an empty id.
        let is_possible = !id.is_empty() || !step.contains(REPLAY);
        is_possible.then(|| with_replay(step, id))
    }
}

/// Replaces [`REPLAY`] in a step by the command for this id.
pub fn with_replay(step: &str, id: &str) -> String {
    step.replace(REPLAY, &suggest::replay(id).to_string())
}

/// How far one consumer has come with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    Handled,
    Discarded,
    Queued,
    Deferred,
    Stopped,
    Failed,
    Missing,
    Unknown,
}

/// An element of `consumers` in the output of `--json`.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct AtConsumer {
    pub name: String,
    pub state: Stage,
    pub detail: String,
    pub next_step: Option<String>,
}

impl AtConsumer {
    pub fn state_name(&self) -> String {
        format!("{:?}", self.state).to_lowercase()
    }
}
