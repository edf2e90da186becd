//! Findings about failover: whether the slot survives it, and whether a published commit can be lost.

use super::server_facts::ServerFacts;
use super::{Finding, FindingCode};
use crate::preflight::inspect::Inspection;
use crate::preflight::standbys::StandbyFacts;
use crate::sql::quote::double_quoted;
use crate::sql::target::RelayTarget;

impl ServerFacts {
    pub(super) fn standbys(
        &self,
        version: u32,
        target: &RelayTarget,
        inspection: &Inspection,
    ) -> Vec<Finding> {
        if self.standby_slots.is_empty() && self.synchronous_standby_names.is_empty() {
            return Vec::new();
        }
        let waits = self.synchronized_standby_slots.as_deref().is_some_and(|slots| !slots.is_empty());
        let ahead = (!waits).then(|| self.ahead(version));
        let failover = inspection.slot.as_ref().and_then(|slot| slot.failover);
        let behind = (failover == Some(false)).then(|| not_synchronized(target, inspection));
        ahead.into_iter().chain(behind).collect()
    }

    fn ahead(&self, version: u32) -> Finding {
        let why = if version >= 17 {
            "an event can be published whose commit a failover then loses; list the slots of all \
             standbys that may be promoted, and the relay waits until each has received a commit"
        } else {
            "an event can be published whose commit a failover then loses; PostgreSQL 17 can prevent it \
             (synchronized_standby_slots)"
        };
        let fixes = if version >= 17 && !self.standby_slots.is_empty() {
            self.set("synchronized_standby_slots", &format!("'{}'", self.standby_slots.join(", ")))
        } else {
            Vec::new()
        };
        let what = "the slot may be ahead of the standbys";
        Finding::warning(FindingCode::AheadOfStandbys, what, why).fixes(fixes)
    }
}

/// These findings have no executable fix, because the settings are the administrator's choice about durability.
pub(super) fn settings(inspection: &Inspection) -> impl Iterator<Item = Finding> {
    let is_failover_slot = inspection.slot.as_ref().is_some_and(|slot| slot.failover == Some(true));
    let unavailable = inspection.standbys.unavailable().filter(|_| is_failover_slot);
    let blocked = unavailable
        .map(|what| Finding::error(FindingCode::BlockedByStandby, what, StandbyFacts::BLOCKED_ADVICE));
    let missing = inspection.standbys.missing_synchronous();
    let missing =
        missing.map(|what| Finding::error(FindingCode::BlockedByStandby, what, StandbyFacts::MISSING_ADVICE));
    let synchronous =
        inspection.standbys.relay_is_synchronous().filter(|_| inspection.poller().is_none()).map(|what| {
            Finding::warning(FindingCode::RelayIsSynchronous, what, StandbyFacts::SYNCHRONOUS_ADVICE)
        });
    blocked.into_iter().chain(synchronous).chain(missing)
}

/// The fix needs a replication connection (PostgreSQL manual, "Streaming Replication Protocol").
fn not_synchronized(target: &RelayTarget, inspection: &Inspection) -> Finding {
    let slot = target.slot();
    let what = format!("the slot {slot} is not synchronized to standbys");
    let why = "a failover loses the slot and its undelivered events; stop the relay to alter the slot, \
        and set sync_replication_slots = on on the standbys";
    let database = inspection.database.replace('\\', "\\\\").replace('\'', "\\'");
    let command = format!(
        "psql \"dbname='{database}' replication=database\" -c 'ALTER_REPLICATION_SLOT {} (FAILOVER true)'",
        double_quoted(slot)
    );
    Finding::warning(FindingCode::NotOnStandbys, what, why).fix(command)
}
