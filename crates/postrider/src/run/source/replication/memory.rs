//! What the WAL source remembers from one session to the next.

use postrider_postgres::internal::source::UNDECODABLE_ADVICE;
use postrider_postgres::{DeliveredPosition, Error, Inspection, StandbyFacts};
use postrider_relay::Lsn;
use tracing::warn;

use super::protocol_choice::ProtocolChoice;
use crate::config::Config;

/// The state that a session updates, and that survives its end.
pub(super) struct Memory {
    /// The delivered position with which the next attempt verifies the slot after a promotion. A new session or a standby's
    /// observation replaces it.
    pub(super) delivered: Option<DeliveredPosition>,
    /// How many of the next checks must update [`DeliveredPosition::quarantine_lsn`].
    checks_after_quarantine_job: u8,
    pub(super) protocol: ProtocolChoice,
    decoding_failure: Option<DecodingFailure>,
    /// The coverage problems that have been logged, so that a new session does not repeat them.
    pub(super) coverage_warnings: Vec<String>,
    /// The same for the warning about `synchronous_standby_names`.
    synchronous_warning: Option<String>,
}

/// The latest internal error of the walsender.
struct DecodingFailure {
    /// The delivered position at that time.
    position: Lsn,
    /// The error with advice, unless it was the first at that position.
    repeated: Option<String>,
}

impl Memory {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            delivered: None,
            checks_after_quarantine_job: 0,
            protocol: ProtocolChoice::of(config),
            decoding_failure: None,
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

    pub(super) fn on_decoding_failure(&mut self, error: &Error) {
        let repeated = self.blocking_failure().map(|_| format!("{error}; {UNDECODABLE_ADVICE}"));
        self.decoding_failure = Some(DecodingFailure { position: self.delivered_lsn(), repeated });
    }

    /// Describes the failure if it has occurred repeatedly, and nothing was delivered since.
    pub(super) fn repeated_decoding_failure(&self) -> Option<String> {
        self.blocking_failure()?.repeated.clone()
    }

    fn blocking_failure(&self) -> Option<&DecodingFailure> {
        self.decoding_failure.as_ref().filter(|failure| self.delivered_lsn() <= failure.position)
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
