//! Decides which relays an erasure applies to. In another outbox, the same aggregate or id names other events.

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::recorded_relays::{RecordedRelay, RecordedRelays};
use crate::sql::target::RelayTarget;

/// The recorded relays, divided by whether they read the configured tables.
#[derive(Debug)]
pub struct Scope {
    /// The relays that read a configured table, or whose tables are unknown.
    pub(super) relays: Vec<RecordedRelay>,
    /// The names of the relays that read only other tables.
    pub others: Vec<String>,
}

impl Scope {
    pub async fn read(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        let is_affected = |relay: &RecordedRelay| {
            relay.slot == target.slot() || !relay.has_tables || !relay.listed.is_empty()
        };
        let (relays, others): (Vec<_>, Vec<_>) =
            RecordedRelays::read(admin, target).await?.relays.into_iter().partition(is_affected);
        Ok(Self { relays, others: others.into_iter().map(|relay| relay.slot).collect() })
    }

    pub(super) fn slots(&self) -> Vec<String> {
        self.relays.iter().map(|relay| relay.slot.clone()).collect()
    }
}
