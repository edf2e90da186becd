//! Findings about the server's settings and clock.

use std::time::Duration;

use super::server_facts::{ServerFacts, Skew};
use super::{Finding, FindingCode};
use crate::preflight::cloud;

/// Smaller clock differences are not worth reporting.
const SKEW_MIN: Duration = Duration::from_secs(5);

impl ServerFacts {
    pub(super) fn settings(&self) -> Vec<Finding> {
        self.durability().into_iter().chain(self.clock()).collect()
    }

    pub(super) fn slot_settings(&self) -> Vec<Finding> {
        self.sender_timeout().into_iter().chain(self.idle_timeout()).collect()
    }

    /// The steps that change a setting without a restart.
    pub(super) fn set(&self, name: &str, value: &str) -> Vec<String> {
        cloud::set(self.provider, name, value)
    }

    fn sender_timeout(&self) -> Option<Finding> {
        let (what, why) = match self.wal_sender_timeout_ms {
            0 => (
                "wal_sender_timeout is off".to_owned(),
                "if a relay's host is lost, no standby can take over its slot until the TCP connection \
                 times out",
            ),
            short @ 1..2000 => (
                format!("wal_sender_timeout is {short} ms"),
                "a brief pause of the relay's host ends its replication session",
            ),
            _ => return None,
        };
        let fixes = self.set("wal_sender_timeout", "'60s'");
        Some(Finding::warning(FindingCode::SenderTimeout, what, why).fixes(fixes))
    }

    fn durability(&self) -> Option<Finding> {
        let settings = [("fsync", self.fsync), ("full_page_writes", self.full_page_writes)];
        let off: Vec<&str> = settings.iter().filter(|(_, on)| !on).map(|(name, _)| *name).collect();
        (!off.is_empty()).then(|| {
            let why = "a crash of the host may lose or damage what was committed, and the slot with it";
            let fixes = off.iter().flat_map(|name| self.set(name, "on"));
            let what = format!("{} is off", off.join(" and "));
            Finding::warning(FindingCode::NotDurable, what, why).fixes(fixes)
        })
    }

    fn idle_timeout(&self) -> Option<Finding> {
        let timeout = self.idle_slot_timeout.as_deref().filter(|timeout| *timeout != "0")?;
        let what = format!("idle_replication_slot_timeout is {timeout}");
        let why = "the slot is invalidated if no relay reads it for that long";
        let fixes = self.set("idle_replication_slot_timeout", "0");
        Some(Finding::warning(FindingCode::IdleTimeout, what, why).fixes(fixes))
    }

    fn clock(&self) -> Option<Finding> {
        let (by, how) = match self.skew? {
            Skew::Ahead(by) => (by, "ahead of"),
            Skew::Behind(by) => (by, "behind"),
        };
        (by >= SKEW_MIN).then(|| {
            let what = format!("the server's clock is {} s {how} this machine's", by.as_secs());
            let why = "reported ages and delays are off by that amount; synchronize both clocks with a \
                time server";
            Finding::warning(FindingCode::Clock, what, why)
        })
    }
}
