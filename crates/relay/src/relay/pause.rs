//! Pauses the relay for a few seconds, so that `postrider consumers start` can bind a queue between two events.
//!
//! The relay stops reading at the request, sends what it has in memory, records the results, and waits for a check. It is then
//! *quiet*: it publishes nothing, so the quarantine table shows exactly which stored events have yet to be sent. The check proves
//! that the command can see the row of every event that the relay has read.
//!
//! The command ends the pause by cancelling it like a replay. The pause also ends by itself, so a command that dies cannot stop
//! the relay. Its time counts from the moment at which the request is read, which is later than the command has begun to count.
//! The request stays unacknowledged until the end, so a relay that takes over pauses at the same place.
//!
//! The command follows the pause like a replay with the request's id. The count is 1 while the relay is quiet, and higher once the
//! pause has ended or a second session has repeated it.

use std::time::Duration;

use super::Relay;
use crate::ack::{PendingAck, ProtocolError};
use crate::outbox::PauseRequest;

/// The longest pause that a request can cause.
const LENGTH_MAX: Duration = Duration::from_secs(30);

/// How often a quiet relay asks whether its pause has been cancelled. It reads nothing from its source meanwhile.
const SURVEY_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Pause {
    id: i64,
    length: Duration,
    /// It is set by the first call of [`Relay::next_output`] after the request.
    end: Option<Duration>,
    /// When to look for a cancellation. It is set once the relay is quiet.
    next_survey: Option<Duration>,
    ack: PendingAck,
}

impl Relay {
    pub(super) fn begin_pause(&mut self, request: &PauseRequest) -> Result<(), ProtocolError> {
        let (length, ack) = (Duration::from_millis(request.ms).min(LENGTH_MAX), self.cx.acks.track()?);
        self.end_pause();
        if !length.is_zero() {
            self.reporter.require_check();
        }
        self.pause = Some(Pause { id: request.id, length, end: None, next_survey: None, ack });
        Ok(())
    }

    /// Ends the pause if it is cancelled or its time is over, and otherwise notes whether the relay has become quiet.
    pub(super) fn advance_pause(&mut self, now: Duration) {
        let Some(pause) = &mut self.pause else { return };
        if now >= *pause.end.get_or_insert(now + pause.length) || self.cx.replays.is_cancelled(Some(pause.id))
        {
            self.end_pause();
        } else if let Some(next_survey) = &mut pause.next_survey {
            if now >= *next_survey {
                *next_survey = now + SURVEY_EVERY;
                self.quarantine.look_for_cancellations();
            }
        } else if self.scheduler.is_idle() && self.quarantine.is_idle() && self.reporter.is_checked() {
            pause.next_survey = Some(now + SURVEY_EVERY);
            self.cx.replays.count_done(pause.id, None);
        }
    }

    fn end_pause(&mut self) {
        let Some(Pause { id, next_survey, ack, .. }) = self.pause.take() else { return };
        if next_survey.is_none() {
            self.cx.replays.count_done(id, None);
        }
        self.cx.replays.count_done(id, Some(ack));
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.pause.as_ref().is_some_and(|pause| pause.next_survey.is_some())
    }

    pub(super) fn pause_deadline(&self) -> Option<Duration> {
        let Pause { end, next_survey, .. } = self.pause.as_ref()?;
        end.iter().chain(next_survey).min().copied()
    }
}
