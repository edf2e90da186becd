//! One replication session, from taking the slot until the connections are dropped.
//!
//! A session consists of a replication connection and an SQL connection that checks the slot and the publication.
//! [`super::check`], [`super::fallback`] and [`super::unsendable`] have further methods.
//!
//! A backfill session holds the slot without reading it, and sends the rows of `postrider.existing` instead. That keeps
//! other relays in standby, so that newer events cannot overtake those rows. Its positions are page numbers and are never
//! acknowledged to the slot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, OptionFuture};
use postrider_postgres::preflight::tables::Unlisted;
use postrider_postgres::source::Replaced;
use postrider_postgres::{Admin, AdvanceTo, BackfillReader, Error, RelayTarget, Server, setup};
use postrider_relay::{Frame, Lsn, Watermark};
use tokio::time::timeout;

use super::Settings;
use super::check_gate::CheckGate;
use super::check_state::CheckState;
use super::lag::StreamLag;
use super::memory::Memory;
use super::phase::{Phase, Reading, Wakeup, wait_for_stream};
use super::stall::StallDetector;
use super::unsendable::Unsendable;
use crate::health::NotReady;
use crate::run::recovery::driver::SlotStart;
use crate::run::source::SourceEvent;

/// How long to wait for the error of a walsender that is known to have exited.
const FINAL_ERROR_TIMEOUT: Duration = Duration::from_secs(1);
/// If the end of a backfill is not stored within this time, its last rows are sent again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that ends with a session. Whatever the next session needs belongs in [`Memory`].
pub(super) struct SlotSession {
    pub(super) settings: Arc<Settings>,
    /// The configured server, restricted to this session's host and timeline.
    pub(super) server: Server,
    /// The configured target, with the tables that this session reads because `init` has added them.
    pub(super) target: RelayTarget,
    /// What the database recorded about other tables when the session began.
    pub(super) unlisted: Unlisted,
    pub(super) opened_slot: Option<SlotStart>,
    pub(super) phase: Phase,
    /// The rows that the session sends in place of the slot's events.
    pub(super) backfill: Option<BackfillReader>,
    /// The SQL connection, unless the last check has failed on it. In [`Phase::Blocked`], a running check takes it and hands
    /// it back.
    pub(super) admin: Option<Admin>,
    pub(super) checks: CheckState,
    pub(super) gate: CheckGate,
    /// When [`Self::next`] last returned a frame, or else when the walsender started.
    pub(super) last_frame_at: Instant,
    /// Completes when another server has been promoted.
    pub(super) superseded: BoxFuture<'static, String>,
    pub(super) stall: StallDetector,
    pub(super) lag: StreamLag,
}

/// Why a session cannot continue.
pub(super) enum SessionEnd {
    Failed(Error),
    /// The recovery loop must take its next step, for this reason.
    Restart(String),
}

impl From<Error> for SessionEnd {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl SlotSession {
    /// Waits for the next event. After an error, the caller must drop the session. Cancel safe.
    pub(super) async fn next(
        &mut self,
        memory: &mut Memory,
        accepting: bool,
    ) -> Result<SourceEvent, SessionEnd> {
        let backfilling = self.backfill.is_some();
        if !accepting || backfilling || self.gate.is_closed() {
            self.stall.on_backpressure();
        }
        loop {
            let may_read = accepting && !(self.is_reading() && self.gate.is_closed());
            let event = tokio::select! {
                // A check may find a fatal problem, so it takes priority over new frames.
                biased;
                Some((id, result)) = self.checks.finish() => {
                    let event = self.on_check_result(memory, id, result)?;
                    // A relay that is stopping or has no room for frames would gain nothing from a new walsender.
                    if accepting && let Some(SourceEvent::Checked(_, _, Some(inspection))) = &event {
                        self.return_to_streaming_if_due(memory, inspection);
                    }
                    event
                }
                why = &mut self.superseded => return Err(Error::Outage(why.into()).into()),
                wakeup = self.phase.wait(may_read, backfilling) => self.on_wakeup(memory, wakeup?)?,
                Some(frame) = OptionFuture::from(self.backfill.as_mut().map(BackfillReader::next)), if accepting => {
                    self.last_frame_at = Instant::now();
                    Some(SourceEvent::Frame(frame?))
                }
            };
            if let Some(event) = event {
                return Ok(event);
            }
        }
    }

    fn on_wakeup(&mut self, memory: &mut Memory, wakeup: Wakeup) -> Result<Option<SourceEvent>, SessionEnd> {
        Ok(match wakeup {
            Wakeup::Frame(frame) => {
                self.on_frame(memory, &frame);
                self.last_frame_at = Instant::now();
                Some(SourceEvent::Frame(frame))
            }
            Wakeup::Blocked(unsendable) => Some(self.on_blocked(memory, unsendable)),
            Wakeup::FallBack(cause, reading) => {
                if let Some(reading) = reading {
                    self.phase = Phase::Reading(reading);
                }
                self.fall_back(memory, cause)?;
                None
            }
            Wakeup::Replaced(Replaced::By(walsender_pid)) => Some(self.on_replaced(memory, walsender_pid)),
            Wakeup::Replaced(Replaced::Declined(obstacle)) => {
                self.on_declined(memory, &obstacle);
                None
            }
            Wakeup::NotReplaced(error) => {
                self.on_not_replaced(memory, &error);
                None
            }
            Wakeup::Event(event) => Some(event),
            Wakeup::Finished => {
                return Err(SessionEnd::Restart("the missing rows are sent, resuming the stream".to_owned()));
            }
        })
    }

    fn on_frame(&mut self, memory: &mut Memory, frame: &Frame) {
        self.stall.on_frame(frame);
        self.lag.on_frame(frame);
        memory.decoding_failure.on_frame(frame);
        if self.settings.driver.recovers() && self.gate.on_frame(frame) {
            self.repeat_last_check(memory);
        }
    }

    pub(super) fn try_next(&mut self, memory: &mut Memory) -> Option<Frame> {
        if let Some(rows) = &mut self.backfill {
            return rows.try_next();
        }
        let Phase::Reading(reading) = &mut self.phase else { return None };
        if self.gate.is_closed() {
            return None;
        }
        reading.stream.try_next().inspect(|frame| self.on_frame(memory, frame))
    }

    pub(super) fn acknowledge(&mut self, memory: &mut Memory, watermark: Watermark) {
        if let Some(rows) = &mut self.backfill {
            return rows.report(watermark);
        }
        match &mut self.phase {
            Phase::Reading(reading) => reading.acks.acknowledge(watermark),
            Phase::Blocked(unsendable) => unsendable.ack_pending = true,
            Phase::WalsenderExited(_) => {}
            Phase::Finishing(_) => return,
        }
        memory.on_delivered(watermark.lsn());
    }

    pub(super) fn connection(&self) -> Option<&Admin> {
        let Phase::Reading(reading) = &self.phase else { return self.admin.as_ref() };
        Some(&reading.acks.admin)
    }

    /// The walsender has exited. Its last error is read before reconnecting, because a new session might only run
    /// into the same problem.
    pub(super) fn on_fenced(&mut self, error: Error) {
        self.phase.replace_with(|phase| match phase {
            Phase::Reading(mut reading) if !reading.stream.is_replacing() => {
                self.checks.cancel();
                Phase::WalsenderExited(Box::pin(async move {
                    let stream = &mut reading.stream;
                    let (frames, error) = stream.drain_until_error(FINAL_ERROR_TIMEOUT).await.ok_or(error)?;
                    if stream.needs_fallback() {
                        stream.put_back(frames);
                        return Ok(Wakeup::FallBack(error, Some(reading)));
                    }
                    Unsendable::from_error(error, frames, stream).map(Wakeup::Blocked)
                }))
            }
            // In the blocked phase this only means that another relay tried the slot. It will get no further.
            // During a replacement, the task is repeated with the new walsender.
            other => other,
        });
    }

    pub(super) fn is_reading(&self) -> bool {
        matches!(self.phase, Phase::Reading(_))
    }

    pub(super) fn is_backfill_sent(&self) -> bool {
        self.backfill.as_ref().is_some_and(BackfillReader::is_sent)
    }

    /// Stores that the backfill is sent while still holding the slot.
    pub(super) fn finish_backfill(&mut self) {
        let Some(rows) = self.backfill.take() else { return };
        self.phase.replace_with(|holding| {
            Phase::Finishing(Box::pin(async move {
                rows.close(FINISH_TIMEOUT).await;
                drop(holding);
            }))
        });
    }

    pub(super) fn not_ready(&self) -> Option<(NotReady, String)> {
        match &self.phase {
            phase if self.backfill.is_some() || matches!(phase, Phase::Finishing(_)) => {
                Some((NotReady::Postgres, "recovering: sending missing rows from the outbox".to_owned()))
            }
            Phase::Blocked(unsendable) => Some((NotReady::Postgres, unsendable.describe())),
            Phase::WalsenderExited(_) => Some((NotReady::Postgres, "the walsender has exited".to_owned())),
            _ => Some((
                NotReady::Stalled,
                self.held_commit()
                    .or_else(|| self.frozen_slot())
                    .or_else(|| self.stall.describe(self.settings.stalled_after))?,
            )),
        }
    }

    /// Describes a commit that has not become visible for too long.
    fn held_commit(&self) -> Option<String> {
        let Phase::Reading(reading) = &self.phase else { return None };
        reading.stream.describe_held_commit(self.settings.stalled_after)
    }

    /// Describes the failure that has kept the relay from acknowledging for too long.
    fn frozen_slot(&self) -> Option<String> {
        let Phase::Reading(reading) = &self.phase else { return None };
        let mut failures = self.checks.failure().into_iter().chain(&reading.acks.failure);
        let (since, error) = failures.find(|(since, _)| since.elapsed() > self.settings.stalled_after)?;
        Some(format!("the slot has not advanced for {} s: failed to {error}", since.elapsed().as_secs()))
    }

    pub(super) async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if let Some(rows) = self.backfill {
            rows.close(limit).await;
            if let Phase::Reading(reading) = self.phase {
                reading.stream.close(None, limit).await;
            }
            return last.map(Watermark::lsn);
        }
        match self.phase {
            Phase::Reading(reading) => {
                let (Reading { mut stream, acks }, started) = (*reading, Instant::now());
                if stream.is_replacing() {
                    timeout(limit / 2, wait_for_stream(&mut stream)).await.ok()?.ok()?;
                }
                let last = OptionFuture::from(last.map(|last| acks.finish(&stream, last, limit / 2))).await;
                stream.close(last.flatten(), limit.saturating_sub(started.elapsed())).await
            }
            Phase::Blocked(unsendable) if unsendable.ack_pending => {
                // There is no walsender to acknowledge to, so advance the slot with SQL.
                let to = AdvanceTo::Lsn(last?.lsn());
                let advance = async {
                    setup::slot_advance(&Admin::connect(&self.server).await?, self.target.slot(), to).await
                };
                timeout(limit, advance).await.ok()?.ok()
            }
            Phase::Blocked(_) => last.map(Watermark::lsn),
            Phase::WalsenderExited(_) | Phase::Finishing(_) => None,
        }
    }
}
