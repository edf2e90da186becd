//! Deprecated aliases for items that earlier releases exported under other names.

#![expect(missing_docs, reason = "each deprecation note names the documented item")]

mod admin;
mod operations;
mod recovery;
mod source;

use std::time::Duration;

use postrider_relay::{Columns, Frame, Lsn, OperatorAction};

use crate::{
    Admin, Backfill, BackfillProgress, BackfillReader, Checkpoint, DeliveredBefore, DeliveredXid, Error,
    EventResult, FatalProblem, Filter, Finding, FindingCode, Inspection, Progress, RelayRow, RelayTarget,
    ReplayPlan, RequestProgress, ResultCount, SlotOptions, SlotStream, SubmittedRequest, Totals,
    UnsendableLock,
};
use crate::{operator, preflight, prune, setup};

pub use operations::Replay;

#[deprecated(note = "renamed to `RelayTarget`")]
pub type Subject = RelayTarget;
#[deprecated(note = "renamed to `FatalProblem`")]
pub type Stop = FatalProblem;
#[deprecated(note = "renamed to `Finding`")]
pub type Symptom = Finding;
#[deprecated(note = "renamed to `FindingCode`")]
pub type Cause = FindingCode;
#[deprecated(note = "renamed to `Backfill`")]
pub type Existing = Backfill;
#[deprecated(note = "renamed to `BackfillReader`")]
pub type ExistingRows = BackfillReader;
#[deprecated(note = "renamed to `BackfillProgress`")]
pub type Sent = BackfillProgress;
#[deprecated(note = "renamed to `Checkpoint`")]
pub type Mark = Checkpoint;
#[deprecated(note = "renamed to `DeliveredBefore`")]
pub type Proof = DeliveredBefore;
#[deprecated(note = "renamed to `DeliveredXid`")]
pub type Settled = DeliveredXid;
#[deprecated(note = "renamed to `Totals`")]
pub type Tally = Totals;
#[deprecated(note = "renamed to `SubmittedRequest`")]
pub type Asked = SubmittedRequest;
#[deprecated(note = "renamed to `RequestProgress`")]
pub type Advance = RequestProgress;
#[deprecated(note = "renamed to `ResultCount`")]
pub type Ending = ResultCount;
#[deprecated(note = "renamed to `EventResult`")]
pub type Outcome = EventResult;
#[deprecated(note = "renamed to `UnsendableLock`")]
pub type Waiting = UnsendableLock;
#[deprecated(note = "renamed to `SlotOptions`")]
pub type Init = SlotOptions;
#[deprecated(note = "renamed to `RelayRow`")]
pub type Record = RelayRow;
#[deprecated(note = "renamed to `ReplayPlan`")]
pub type Replayed = ReplayPlan;

impl Inspection {
    #[deprecated(note = "renamed to `check_columns`")]
    pub fn columns_are_there(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        self.check_columns(target)
    }
    #[deprecated(note = "renamed to `check_no_gap`")]
    pub fn has_no_gap(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        self.check_no_gap(target)
    }
    #[deprecated(note = "renamed to `check_backfill_done`")]
    pub fn existing_are_sent(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        self.check_backfill_done(target)
    }
    #[deprecated(note = "renamed to `check`")]
    pub fn verdict(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        self.check(target)
    }
    #[deprecated(note = "renamed to `check_privileges`")]
    pub fn rights(&self) -> Result<(), FatalProblem> {
        self.check_privileges()
    }
    #[deprecated(note = "renamed to `backfill`")]
    pub fn existing(&self) -> Option<BackfillProgress> {
        self.backfill()
    }
}

impl Admin {
    #[deprecated(note = "renamed to `count_backfill`")]
    pub async fn count_existing(
        &self,
        target: &RelayTarget,
        backfill: &Backfill,
    ) -> Result<BackfillProgress, Error> {
        crate::source::count_backfill(self, target, backfill).await
    }
    #[deprecated(note = "renamed to `backfill_gap`")]
    pub async fn list_gap(&self, target: &RelayTarget, backfill: &Backfill) -> Result<u64, Error> {
        crate::source::backfill_slot(self, target, backfill, false).await
    }
    #[deprecated(note = "renamed to `finish_backfill`")]
    pub async fn end_existing(&self, target: &RelayTarget) -> Result<Option<BackfillProgress>, Error> {
        crate::source::finish_backfill(self, target).await
    }
    #[deprecated(note = "renamed to `init_with_backfill`")]
    pub async fn init_behind(
        &self,
        target: &RelayTarget,
        options: SlotOptions,
        backfill: Option<&Backfill>,
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), Error> {
        setup::init_with_backfill(self, target, options, backfill, on_progress).await
    }
    #[deprecated(note = "renamed to `delivered_xid`")]
    pub async fn outbox_settled(&self, target: &RelayTarget) -> Result<DeliveredXid, Error> {
        prune::delivered_xid(self, target).await
    }
    #[deprecated(note = "renamed to `parked_totals`")]
    pub async fn parked_tally(&self, slot: &str, filter: &Filter) -> Result<Totals, Error> {
        operator::parked_totals(self, slot, filter).await
    }
    #[deprecated(note = "renamed to `check_relay_reads_requests`")]
    pub async fn is_heard(&self, target: &RelayTarget) -> Result<(), Error> {
        operator::check_relay_reads_requests(self, target).await
    }
    #[deprecated(note = "renamed to `lock_slot`")]
    pub async fn wait_before(&self, slot: &str, past: Option<Lsn>, is_settled: bool) -> Result<(), Error> {
        crate::source::lock_slot(self, slot, past, is_settled).await
    }
    #[deprecated(note = "renamed to `unlock_slot`")]
    pub async fn wait_no_longer(&self) -> Result<(), Error> {
        crate::source::unlock_slot(self).await
    }
    #[deprecated(note = "renamed to `wal_end`")]
    pub async fn log_end(&self) -> Result<Lsn, Error> {
        preflight::wal_end(self).await
    }
    #[deprecated(note = "renamed to `submit`")]
    pub async fn ask(
        &self,
        slot: &str,
        verb: OperatorAction,
        filter: &Filter,
    ) -> Result<SubmittedRequest, Error> {
        operator::submit(self, slot, verb, filter).await
    }
    #[deprecated(note = "renamed to `request_progress`")]
    pub async fn advance(&self, asked: &SubmittedRequest) -> Result<RequestProgress, Error> {
        operator::request_progress(self, asked).await
    }
    #[deprecated(note = "renamed to `result_counts`")]
    pub async fn endings(&self, asked: &SubmittedRequest) -> Result<Vec<ResultCount>, Error> {
        operator::result_counts(self, asked).await
    }
    #[deprecated(note = "renamed to `event_results`")]
    pub async fn outcomes(&self, asked: &SubmittedRequest, rows: u32) -> Result<Vec<EventResult>, Error> {
        operator::event_results(self, asked, rows).await
    }
    #[deprecated(note = "renamed to `plan_replay`")]
    pub async fn replayed(
        &self,
        target: &RelayTarget,
        columns: &Columns,
        replay: &Replay,
    ) -> Result<ReplayPlan, Error> {
        operations::plan_replay(self, target, columns, replay).await
    }
    #[deprecated(note = "renamed to `unsendable_lock`")]
    pub async fn waits(&self, slot: &str) -> Result<Option<UnsendableLock>, Error> {
        crate::source::unsendable_lock(self, slot).await
    }
}

impl SlotStream {
    #[deprecated(note = "renamed to `drain_until_error`")]
    pub async fn last_word(&mut self, limit: Duration) -> Option<(Vec<Frame>, Error)> {
        self.drain_until_error(limit).await
    }
    #[deprecated(note = "renamed to `dead_link`")]
    pub fn silent(&self, inspection: &Inspection) -> Option<Error> {
        self.dead_link(inspection)
    }
    #[deprecated(note = "renamed to `position_after_transaction`")]
    pub fn past(&self) -> Option<Lsn> {
        self.position_after_transaction()
    }
    #[deprecated(note = "renamed to `last_acknowledged`")]
    pub fn sent(&self) -> Lsn {
        self.last_acknowledged()
    }
}
