//! Periodic checks of the slot and the publication, which decide whether the session may continue.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use postrider_postgres::{Error, Inspection, Reason, preflight, source};
use postrider_relay::{CheckId, CheckOutcome};

use super::check_state::CheckResult;
use super::memory::Memory;
use super::phase::{Phase, Reading};
use super::session::{SessionEnd, SlotSession};
use crate::run::recovery::plan::Policy;
use crate::run::reuse_or_connect;
use crate::run::source::{SourceEvent, log_new_warnings, warnings};

/// The session ends when nothing has been read and checks have failed for this long. Either the connection is dead, or
/// the buffer is full and hides the keepalives of a server that is shutting down and waits for the relay to leave.
const DEAD_AFTER: Duration = Duration::from_secs(8);

impl SlotSession {
    /// Starts a check if the session is blocked, or if it is reading and not replacing its walsender.
    pub(super) fn start_check(&mut self, memory: &Memory, id: CheckId) {
        self.checks.on_requested(id);
        let (walsender_pid, upkeep) = match &self.phase {
            Phase::Reading(reading) if !reading.stream.is_replacing() => {
                (Some(reading.stream.walsender_pid()), None)
            }
            Phase::Blocked(unsendable) => (None, Some(unsendable.upkeep(memory.delivered_lsn()))),
            _ => return,
        };
        let (server, target) = (self.server.clone(), self.target.clone());
        // A fallback or the next check can cancel this one, and the server may then have no room for a new login.
        let mut admin = if self.is_reading() { self.admin.clone() } else { self.admin.take() };
        let driver = Arc::clone(&self.settings.driver);
        let lagging = walsender_pid.filter(|_| self.stall.is_waiting());
        let awaited = memory.protocol.awaited_transactions().to_vec();
        let passed = match &self.phase {
            Phase::Reading(reading) => reading.stream.passed_commits(),
            _ => source::PassedCommits::default(),
        };
        let check = async move {
            let mut are_visible = false;
            let mut have_awaited_ended = false;
            let mut is_busy = None;
            let inspection = async {
                let connection = reuse_or_connect(admin.take(), &server).await?;
                if let Some(upkeep) = upkeep {
                    upkeep.run(&connection, target.slot()).await?;
                }
                if !awaited.is_empty() {
                    have_awaited_ended =
                        source::have_transactions_ended(&connection, &awaited).await.unwrap_or(false);
                }
                let mut inspection = preflight::check(&connection, &target, walsender_pid).await;
                if let (Some(_), Err(Error::Stop(problem))) = (upkeep, &inspection)
                    && problem.reason == Reason::SlotReplaced
                {
                    inspection = match driver
                        .with_policy(Policy::AdoptWhileBlocked)
                        .run(&connection, &target, None)
                        .await
                    {
                        Ok(_) => preflight::check(&connection, &target, None).await,
                        Err(error) => Err(error),
                    };
                }
                if inspection.is_ok() {
                    are_visible = passed.are_visible(&connection).await?;
                }
                if let (Some(pid), Ok(_)) = (lagging, &inspection) {
                    is_busy = source::is_walsender_busy(&connection, pid).await.ok();
                }
                if !matches!(inspection, Err(Error::Outage(_))) {
                    admin = Some(connection);
                }
                inspection.map(Box::new)
            }
            .await;
            CheckResult {
                admin,
                allowed_skip: upkeep.is_some_and(|upkeep| upkeep.allow_skip),
                is_busy,
                have_awaited_ended,
                visible: are_visible.then_some(passed),
                inspection,
            }
        };
        self.gate.on_check_started();
        self.checks.start(id, Box::pin(check));
    }

    /// Repeating a check is harmless, because the state machine ignores a second result for the same id.
    pub(super) fn repeat_last_check(&mut self, memory: &Memory) {
        if let Some(id) = self.checks.last_requested() {
            self.start_check(memory, id);
        }
    }

    /// Logs each coverage problem when it appears, except during the backfill that repairs it.
    pub(super) fn warn_about_coverage(&self, memory: &mut Memory, inspection: &Inspection) {
        let current =
            if self.backfill.is_some() { Vec::new() } else { warnings(inspection, &self.settings.target) };
        log_new_warnings(&mut memory.coverage_warnings, current);
    }

    fn reason_to_restart(&self, inspection: &Inspection) -> Option<&'static str> {
        if self.backfill.is_none() && self.settings.driver.is_due(&self.settings.target, inspection) {
            Some("pausing the stream to repair a gap")
        } else if self.have_tables_changed(inspection) {
            Some("init has changed the outbox tables, starting a new session")
        } else {
            None
        }
    }

    /// Whether a new session would have other tables or routes. None could start if a configured table has been renamed.
    fn have_tables_changed(&self, inspection: &Inspection) -> bool {
        self.unlisted.is_outdated(inspection, &self.settings.listed)
            && inspection.check(&self.settings.target).is_ok()
    }

    pub(super) fn on_check_result(
        &mut self,
        memory: &mut Memory,
        id: CheckId,
        result: CheckResult,
    ) -> Result<Option<SourceEvent>, SessionEnd> {
        self.admin = result.admin;
        self.gate.on_check_finished(result.inspection.as_ref().ok().map(|inspection| inspection.wal_lsn));
        if result.have_awaited_ended {
            memory.protocol.on_transactions_ended();
        }
        if let Phase::Reading(reading) = &mut self.phase {
            reading.stream.on_checked(result.inspection.as_deref().ok());
            self.stall.on_partial_reads(reading.stream.partial_reads());
        }
        let (now, wall_clock) = (Instant::now(), SystemTime::now());
        if let Ok(inspection) = &result.inspection {
            self.stall.on_checked(inspection, result.is_busy);
            let slot_position = inspection.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
            self.lag.on_checked(now, inspection.wal_lsn, slot_position.unwrap_or_default());
            memory.on_checked(inspection);
        } else {
            self.lag.on_check_failed(wall_clock);
        }
        memory.caught_up_to = wall_clock.checked_sub(self.lag.at(now, wall_clock));
        let acknowledged = memory.delivered_lsn();
        let reads_added_tables = self.target.tables() != self.settings.target.tables();
        let unreachable = SourceEvent::Checked(id, CheckOutcome::Unreachable, None);
        match (&mut self.phase, result.inspection) {
            (Phase::WalsenderExited(_) | Phase::Finishing(_), _) => Ok(None),
            (Phase::Blocked(unsendable), Ok(inspection)) => {
                unsendable.on_checked(&inspection, acknowledged, result.allowed_skip);
                Ok(Some(SourceEvent::Checked(id, CheckOutcome::Sound, Some(inspection))))
            }
            (Phase::Blocked(_), Err(error @ Error::Outage(_))) if !error.is_session_over() => {
                Ok(Some(unreachable))
            }
            // The next session leaves out an added table that is the cause, and finds any other problem again.
            (Phase::Reading(_), Err(Error::Stop(problem)))
                if reads_added_tables && problem.reason != Reason::SlotLost =>
            {
                Err(SessionEnd::Restart(problem.what))
            }
            // The problem is fatal, the server was replaced, or another relay holds the lock.
            (Phase::Blocked(_), Err(error)) | (Phase::Reading(_), Err(error @ Error::Stop(_))) => {
                Err(error.into())
            }
            (Phase::Reading(reading), Ok(inspection)) => {
                let Reading { stream, acks } = &mut **reading;
                if let Some(admin) = &self.admin {
                    acks.on_checked(admin);
                    stream.use_connection(admin);
                }
                self.checks.on_success();
                let dead_link = stream.dead_link(&inspection).filter(|_| self.stall.is_overdue(&inspection));
                let problem = dead_link.or_else(|| stream.tables_changed(&inspection));
                self.warn_about_coverage(memory, &inspection);
                if let Some(error) = problem {
                    return Err(error.into());
                }
                if let Some(why) = self.reason_to_restart(&inspection) {
                    return Err(SessionEnd::Restart(why.to_owned()));
                }
                let Some(visible) = &result.visible else { return Ok(Some(unreachable)) };
                if let Phase::Reading(reading) = &mut self.phase {
                    reading.stream.on_visible(visible);
                }
                Ok(Some(SourceEvent::Checked(id, CheckOutcome::Sound, Some(inspection))))
            }
            (Phase::Reading(_), Err(error)) if error.is_shutdown() => {
                Ok(Some(SourceEvent::Checked(id, CheckOutcome::ShuttingDown, None)))
            }
            (Phase::Reading(_), Err(error)) if error.is_session_over() => {
                self.on_fenced(error);
                Ok(None)
            }
            (Phase::Reading(reading), Err(error)) => {
                let failing_for = self.checks.on_failure(error);
                let silence = self.last_frame_at.elapsed().min(reading.stream.since_last_byte());
                if failing_for.min(silence) <= DEAD_AFTER {
                    return Ok(Some(unreachable));
                }
                let why = "neither the slot stream nor the admin connection has answered for a while";
                Err(Error::Outage(why.into()).into())
            }
        }
    }
}
