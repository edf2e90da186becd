//! Periodic checks of the slot and the publication, which decide whether the session may continue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_postgres::internal::{preflight, source};
use postrider_postgres::{Admin, Error, Inspection, Reason};
use postrider_relay::{CheckId, CheckOutcome};

use super::{Reading, Replication, State};
use crate::run::recovery::plan::Policy;
use crate::run::reuse_or_connect;
use crate::run::source::{EventSource as _, SourceEvent};

/// The session ends when nothing has been read and checks have failed for this long. Either the connection is dead, or
/// the buffer is full and hides the keepalives of a server that is shutting down and waits for the relay to leave.
const DEAD_AFTER: Duration = Duration::from_secs(8);

/// The result of a check.
pub(super) struct CheckResult {
    /// The SQL connection, if it is still usable.
    admin: Option<Admin>,
    /// The check has signalled to `slot advance` that an unsendable transaction may be skipped.
    allowed_skip: bool,
    /// Whether the walsender is working. This is asked only while the stream is behind.
    is_busy: Option<bool>,
    /// The transactions that have caused a fallback had ended before the inspection.
    have_awaited_ended: bool,
    inspection: Result<Box<Inspection>, Error>,
}

impl Replication {
    /// Starts a check. Does nothing without a session, or while the walsender is being replaced.
    pub(super) fn start_check(&mut self, id: CheckId) {
        self.last_check = Some(id);
        let (walsender_pid, upkeep) = match &self.state {
            State::Reading(reading) if !reading.stream.is_replacing() => {
                (Some(reading.stream.walsender_pid()), None)
            }
            State::Blocked(unsendable) => (None, Some(unsendable.upkeep(self.acknowledged()))),
            _ => return,
        };
        let (server, target, mut admin) =
            (self.session_server.clone(), self.session_target.clone(), self.admin.take());
        let driver = Arc::clone(&self.driver);
        let lagging = walsender_pid.filter(|_| self.stall.is_waiting());
        let awaited = self.protocol.awaited_transactions().to_vec();
        let check = async move {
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
                inspection,
            }
        };
        self.running_check = Some((id, Box::pin(check)));
    }

    fn observe(&mut self, inspection: &Inspection, is_busy: Option<bool>) {
        self.stall.on_checked(inspection, is_busy);
        self.warn_if_synchronous(inspection);
        if self.checks_after_quarantine_job > 0
            && let Some(delivered) = &mut self.delivered
        {
            self.checks_after_quarantine_job -= 1;
            delivered.quarantine_lsn = inspection.wal_lsn;
        }
    }

    /// Whether a new session would have other tables or routes. None could start if a configured table has been renamed.
    fn have_tables_changed(&self, inspection: &Inspection) -> bool {
        self.unlisted.is_outdated(inspection, &self.listed) && inspection.check(&self.target).is_ok()
    }

    pub(super) fn on_check_result(&mut self, id: CheckId, result: CheckResult) -> Option<SourceEvent> {
        self.running_check = None;
        self.admin = result.admin;
        if result.have_awaited_ended {
            self.protocol.on_transactions_ended();
        }
        if let State::Reading(reading) = &mut self.state {
            reading.stream.on_checked(result.inspection.as_deref().ok());
            self.stall.on_partial_reads(reading.stream.partial_reads());
        }
        if let Ok(inspection) = &result.inspection {
            self.observe(inspection, result.is_busy);
        }
        let acknowledged = self.acknowledged();
        let reads_added_tables = self.session_target.tables() != self.target.tables();
        let unreachable = SourceEvent::Checked(id, CheckOutcome::Unreachable, None);
        Some(match (&mut self.state, result.inspection) {
            (
                State::Waiting(_)
                | State::Connecting(_)
                | State::Ending(_)
                | State::Finishing(_)
                | State::Failed,
                _,
            ) => return None,
            (State::Blocked(unsendable), Ok(inspection)) => {
                unsendable.on_checked(&inspection, acknowledged, result.allowed_skip);
                SourceEvent::Checked(id, CheckOutcome::Sound, Some(inspection))
            }
            (State::Blocked(_), Err(error @ Error::Outage(_))) if !error.is_session_over() => unreachable,
            // The next session leaves out an added table that is the cause, and finds any other problem again.
            (State::Reading(_), Err(Error::Stop(problem)))
                if reads_added_tables && problem.reason != Reason::SlotLost =>
            {
                self.restart(&problem.what)
            }
            // The problem is fatal, the server was replaced, or another relay holds the lock.
            (State::Blocked(_), Err(error)) | (State::Reading(_), Err(error @ Error::Stop(_))) => {
                self.fail(error)
            }
            (State::Reading(reading), Ok(inspection)) => {
                let Reading { stream, acks } = &mut **reading;
                if let Some(admin) = &self.admin {
                    acks.on_checked(admin);
                    stream.use_connection(admin);
                }
                self.check_failure = None;
                let dead_link = stream.dead_link(&inspection).filter(|_| self.stall.is_overdue(&inspection));
                let problem = dead_link.or_else(|| stream.tables_changed(&inspection));
                self.warn_about_coverage(&inspection);
                match problem {
                    Some(error) => self.fail(error),
                    None if self.backfill.is_none() && self.driver.is_due(&self.target, &inspection) => {
                        self.restart("pausing the stream to repair a gap")
                    }
                    None if self.have_tables_changed(&inspection) => {
                        self.restart("init has changed the outbox tables, starting a new session")
                    }
                    None => SourceEvent::Checked(id, CheckOutcome::Sound, Some(inspection)),
                }
            }
            (State::Reading(_), Err(error)) if error.is_shutdown() => {
                SourceEvent::Checked(id, CheckOutcome::ShuttingDown, None)
            }
            (State::Reading(_), Err(error)) if error.is_session_over() => {
                self.on_fenced(error);
                return None;
            }
            (State::Reading(reading), Err(error)) => {
                let since = self.check_failure.take().map_or_else(Instant::now, |(since, _)| since);
                self.check_failure = Some((since, error));
                let silence = self.last_frame_at.elapsed().min(reading.stream.since_last_byte());
                if since.elapsed().min(silence) <= DEAD_AFTER {
                    return Some(unreachable);
                }
                let why = "neither the slot stream nor the admin connection has answered for a while";
                SourceEvent::Disconnected(self.disconnect(why))
            }
        })
    }
}
