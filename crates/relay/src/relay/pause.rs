//! Pauses the relay for a few seconds, so that `postrider consumers start` can bind a queue between two events.
//!
//! The relay stops reading at the request, sends what it has in memory, and records the results. It is then *quiet*: it
//! publishes nothing, so the quarantine table shows exactly which stored events have yet to be sent.
//!
//! The pause ends by itself, so a command that dies cannot stop the relay. Its time counts from the moment at which the request
//! is read, which is later than the command has begun to count. The request stays unacknowledged until the end, so a relay that
//! takes over pauses at the same place.
//!
//! The command follows the pause like a replay with the request's id. The count is 1 while the relay is quiet, and higher once the
//! pause has ended or a second session has repeated it.

use std::time::Duration;

use super::Relay;
use crate::ack::{PendingAck, ProtocolError};
use crate::outbox::PauseRequest;

/// The longest pause that a request can cause.
const LENGTH_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Pause {
    id: i64,
    length: Duration,
    /// It is set by the first call of [`Relay::next_output`] after the request.
    end: Option<Duration>,
    is_quiet: bool,
    ack: PendingAck,
}

impl Relay {
    pub(super) fn begin_pause(&mut self, request: &PauseRequest) -> Result<(), ProtocolError> {
        let (length, ack) = (Duration::from_millis(request.ms).min(LENGTH_MAX), self.cx.acks.track()?);
        self.end_pause();
        self.pause = Some(Pause { id: request.id, length, end: None, is_quiet: false, ack });
        Ok(())
    }

    /// Ends the pause if its time is over, and otherwise notes whether the relay has become quiet.
    pub(super) fn advance_pause(&mut self, now: Duration) {
        let Some(pause) = &mut self.pause else { return };
        if now >= *pause.end.get_or_insert(now + pause.length) {
            self.end_pause();
        } else if !pause.is_quiet && self.scheduler.is_idle() && self.quarantine.is_idle() {
            pause.is_quiet = true;
            self.cx.replays.count_done(pause.id, None);
        }
    }

    fn end_pause(&mut self) {
        let Some(Pause { id, is_quiet, ack, .. }) = self.pause.take() else { return };
        if !is_quiet {
            self.cx.replays.count_done(id, None);
        }
        self.cx.replays.count_done(id, Some(ack));
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.pause.as_ref().is_some_and(|pause| pause.is_quiet)
    }

    pub(super) fn pause_end(&self) -> Option<Duration> {
        self.pause.as_ref()?.end
    }
}
