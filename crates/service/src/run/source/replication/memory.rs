//! What the WAL source remembers from one session to the next.

use std::time::SystemTime;

use postrider_config::Config;
use postrider_postgres::{DeliveredPosition, Inspection, StandbyFacts};
use postrider_relay::Lsn;
use tracing::warn;

use super::decoding_failure::DecodingFailure;
use super::protocol_choice::ProtocolChoice;

/// The state that a session updates, and that survives its end.
pub(super) struct Memory {
    /// The delivered position with which the next attempt verifies the slot after a promotion. A new session or a standby's
    /// observation replaces it.
    pub(super) delivered: Option<DeliveredPosition>,
    /// How many of the next checks must update [`DeliveredPosition::quarantine_lsn`].
    checks_after_quarantine_job: u8,
    pub(super) protocol: ProtocolChoice,
    pub(super) decoding_failure: DecodingFailure,
    /// The time up to which the stream had caught up at the last check. The lag of the next session counts from it.
    pub(super) caught_up_to: Option<SystemTime>,
    /// The coverage problems that have been logged, so that a new session does not repeat them.
    pub(super) coverage_warnings: Vec<String>,
    /// The same for the warning about `synchronous_standby_names`.
    synchronous_warning: Option<String>,
}

impl Memory {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            delivered: None,
            checks_after_quarantine_job: 0,
            protocol: ProtocolChoice::of(config),
            decoding_failure: DecodingFailure::default(),
            caught_up_to: None,
            coverage_warnings: Vec::new(),
            synchronous_warning: None,
        }
    }

    pub(super) fn on_delivered(&mut self, position: Lsn) {
        if let Some(delivered) = &mut self.delivered {
            delivered.lsn = delivered.lsn.max(position);
        }
    }

    pub(super) fn delivered_lsn(&self) -> Lsn {
        self.delivered.as_ref().map_or(Lsn(0), |delivered| delivered.lsn)
    }

    pub(super) fn on_quarantine_job(&mut self) {
        // The next check to finish may have started before the job committed, but the one after it cannot have.
        self.checks_after_quarantine_job = 2;
    }

    pub(super) fn on_checked(&mut self, inspection: &Inspection) {
        self.warn_if_synchronous(inspection);
        if self.checks_after_quarantine_job > 0
            && let Some(delivered) = &mut self.delivered
        {
            self.checks_after_quarantine_job -= 1;
            delivered.quarantine_lsn = inspection.wal_lsn;
        }
    }

    /// Logs once for each value of `synchronous_standby_names` that matches the relay.
    pub(super) fn warn_if_synchronous(&mut self, inspection: &Inspection) {
        let warning = inspection.standbys.relay_is_synchronous();
        if warning != self.synchronous_warning
            && let Some(what) = &warning
        {
            warn!("{what}: {}", StandbyFacts::SYNCHRONOUS_ADVICE);
        }
        self.synchronous_warning = warning;
    }
}
