//! The checks of slot and publication: what they find decides whether the session goes on.

use std::time::{Duration, Instant};

use postrider_postgres::{Admin, AdvanceTo, Error, Inspection};
use postrider_relay::{CheckId, Checked};
use tokio::time::timeout;

use super::{Link, SlotLink, Turn};

/// What a check hands back: the connection, if it is still good, and what it saw.
pub(super) struct Look {
    admin: Option<Admin>,
    /// It has shown that the slot may be moved.
    is_shown: bool,
    seen: Result<Inspection, Error>,
}

/// A stream that has said nothing for so long may be cut off without a word. On an idle one that is no fault, so
/// it takes unanswered checks to believe it.
const SILENT_AFTER: Duration = Duration::from_secs(8);

/// How long a check waits for the slot to be moved. The server goes on without it, and a later one finds it there.
const MOVE_LIMIT: Duration = Duration::from_secs(8);

impl SlotLink {
    /// Begins a check, which [`SlotLink::next`] will end; without a session there is nothing to check.
    pub(crate) fn check(&mut self, id: CheckId) {
        self.asked = Some(id);
        let (pid, waits) = match &self.link {
            Link::Streaming(stream) => (Some(stream.walsender_pid()), None),
            Link::Rest(rest) => (None, Some((rest.past, rest.is_settled))),
            Link::Waiting(_) | Link::Connecting(_) => return,
        };
        let (server, subject) = (self.server.clone(), self.subject.clone());
        let (admin, unsaid) = (self.admin.take(), self.is_unsaid.then_some(self.ours));
        let look = async move {
            let admin = match admin {
                Some(admin) => admin,
                None => match Admin::connect(&server).await {
                    Ok(admin) => admin,
                    Err(error) => return Look { admin: None, is_shown: false, seen: Err(error) },
                },
            };
            // With each check, as the connection may be a new one.
            if let Some((past, is_settled)) = waits
                && let Err(error) = admin.wait_before(subject.slot(), past, is_settled).await
            {
                return Look { admin: None, is_shown: false, seen: Err(error) };
            }
            if let Some(lsn) = unsaid {
                // If it fails the next check tries again, unless the slot is there.
                let to = AdvanceTo::Lsn(lsn);
                timeout(MOVE_LIMIT, admin.slot_advance(subject.slot(), to)).await.ok();
            }
            let seen = admin.check(&subject, pid).await;
            // A connection that failed once is not trusted again.
            let admin = if matches!(seen, Err(Error::Outage(_))) { None } else { Some(admin) };
            Look { admin, is_shown: waits.is_some_and(|(_, is_settled)| is_settled), seen }
        };
        self.check = Some((id, Box::pin(look)));
    }

    pub(super) fn looked(&mut self, id: CheckId, look: Look) -> Option<Turn> {
        self.check = None;
        self.admin = look.admin;
        let stream = match &mut self.link {
            Link::Streaming(stream) => stream,
            Link::Rest(rest) => {
                return Some(match look.seen {
                    Ok(seen) => {
                        rest.is_shown = look.is_shown;
                        let stands = seen.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
                        self.is_unsaid &= stands < Some(self.ours);
                        // Where that is not known, whoever has moved it knew.
                        rest.is_passed = match rest.past {
                            Some(past) => stands >= Some(past),
                            None => stands > Some(self.ours),
                        };
                        Turn::Checked(id, Checked::Sound, Some(Box::new(seen)))
                    }
                    // Another relay waits, and has all that is left here.
                    Err(error @ Error::Standby { .. }) => self.failed(error),
                    Err(Error::Stop(stop)) => Turn::Stop(stop),
                    Err(Error::Outage(_)) => Turn::Checked(id, Checked::Unreachable, None),
                });
            }
            Link::Waiting(_) | Link::Connecting(_) => return None,
        };
        let seen = match look.seen {
            Ok(seen) => seen,
            Err(Error::Stop(stop)) => return Some(Turn::Stop(stop)),
            Err(error) if error.is_shutdown() => return Some(Turn::Checked(id, Checked::ShuttingDown, None)),
            Err(error) if error.is_session_over() => {
                self.is_over(error);
                return None;
            }
            Err(Error::Standby { .. } | Error::Outage(_)) => {
                let unanswered = self.unanswered.get_or_insert_with(Instant::now).elapsed();
                if unanswered.min(stream.silence()) > SILENT_AFTER {
                    return Some(
                        self.leave(
                            "neither the slot stream nor the admin connection has answered for a while",
                        ),
                    );
                }
                return Some(Turn::Checked(id, Checked::Unreachable, None));
            }
        };
        self.unanswered = None;
        Some(match stream.silent(&seen) {
            Some(error) => self.failed(error),
            None => Turn::Checked(id, Checked::Sound, Some(Box::new(seen))),
        })
    }
}
