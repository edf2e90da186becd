//! The earlier names of items that were renamed.

#![expect(missing_docs, reason = "each deprecation note names the documented item")]

use crate::quarantine::{JobId, JobResult};
use crate::{Broker, CheckId, CheckOutcome, Frame, Mapper, Now, ProtocolError, PublishResult, Relay};

#[deprecated(note = "renamed to `PublishResult`")]
pub type Answer = crate::PublishResult;
#[deprecated(note = "renamed to `CheckOutcome`")]
pub type Checked = crate::CheckOutcome;
#[deprecated(note = "renamed to `OutcomeKind`")]
pub type Fate = crate::OutcomeKind;
#[deprecated(note = "renamed to `ExtraRoute`")]
pub type Further = crate::ExtraRoute;
#[deprecated(note = "renamed to `UnmappableRow`")]
pub type Refused = crate::UnmappableRow;
#[deprecated(note = "renamed to `NotReadyReason`")]
pub type Trouble = crate::NotReadyReason;
#[deprecated(note = "renamed to `OperatorAction`")]
pub type Verb = crate::OperatorAction;
#[deprecated(note = "renamed to `JobResult`")]
pub type Done = crate::quarantine::JobResult;
#[deprecated(note = "renamed to `StoredMessage`")]
pub type Draft = crate::quarantine::StoredMessage;
#[deprecated(note = "renamed to `NewRow`")]
pub type Parking = crate::quarantine::NewRow;
#[deprecated(note = "renamed to `FailedRetry`")]
pub type PutBack = crate::quarantine::FailedRetry;
#[deprecated(note = "renamed to `RowToRetry`")]
pub type Released = crate::quarantine::RowToRetry;
#[deprecated(note = "renamed to `Job`")]
pub type Work = crate::quarantine::Job;

impl Mapper {
    #[deprecated(note = "renamed to `set_server_identity`")]
    pub fn originate(&mut self, system_identifier: &str, timeline: u32) {
        self.set_server_identity(system_identifier, timeline);
    }

    #[deprecated(note = "renamed to `set_commit_time`")]
    pub fn committed(&mut self, unix_us: i64) {
        self.set_commit_time(unix_us);
    }
}

impl Relay {
    #[deprecated(note = "renamed to `set_server_identity`")]
    pub fn originate(&mut self, system_identifier: &str, timeline: u32) {
        self.set_server_identity(system_identifier, timeline);
    }

    #[deprecated(note = "renamed to `on_session_start`")]
    pub fn session(&mut self, now: Now) {
        self.on_session_start(now);
    }

    #[deprecated(note = "renamed to `on_frame`")]
    pub fn ingest(&mut self, now: Now, frame: Frame) -> Result<(), ProtocolError> {
        self.on_frame(now, frame)
    }

    #[deprecated(note = "renamed to `on_broker_state`")]
    pub fn broker(&mut self, now: Now, broker: Broker) {
        self.on_broker_state(now, broker);
    }

    #[deprecated(note = "renamed to `on_publish_result`")]
    pub fn answer(&mut self, now: Now, result: &PublishResult) {
        self.on_publish_result(now, result);
    }

    #[deprecated(note = "renamed to `on_job_result`")]
    pub fn quarantined(&mut self, now: Now, id: JobId, result: Option<JobResult>) {
        self.on_job_result(now, id, result);
    }

    #[deprecated(note = "renamed to `on_slot_check`")]
    pub fn checked(&mut self, now: Now, id: CheckId, outcome: CheckOutcome) {
        self.on_slot_check(now, id, outcome);
    }

    #[deprecated(note = "renamed to `on_stream_cut`")]
    pub fn cut_off(&mut self) {
        self.on_stream_cut();
    }

    #[deprecated(note = "renamed to `report_outcomes`")]
    pub fn watch(&mut self, on: bool) {
        self.report_outcomes(on);
    }

    #[deprecated(note = "renamed to `partly_delivered`")]
    pub fn begun(&self) -> usize {
        self.partly_delivered()
    }
}
