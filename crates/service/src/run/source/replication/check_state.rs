//! Tracks a session's checks of the slot: the running check, the latest request, and any current series of failures.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use postrider_postgres::source::PassedCommits;
use postrider_postgres::{Admin, Error, Inspection};
use postrider_relay::CheckId;

/// The result of a check.
pub(super) struct CheckResult {
    /// The SQL connection, if it is still usable.
    pub(super) admin: Option<Admin>,
    /// The check has signalled to `slot advance` that an unsendable transaction may be skipped.
    pub(super) allowed_skip: bool,
    /// Whether the walsender is working. This is asked only while the stream is behind.
    pub(super) is_busy: Option<bool>,
    /// The transactions that have caused a fallback had ended before the inspection.
    pub(super) have_awaited_ended: bool,
    /// The transactions that were read before the check, unless one of them is not visible yet.
    pub(super) visible: Option<PassedCommits>,
    pub(super) inspection: Result<Box<Inspection>, Error>,
}

/// At most one check runs at a time.
#[derive(Default)]
pub(super) struct CheckState {
    running: Option<(CheckId, BoxFuture<'static, CheckResult>)>,
    last_requested: Option<CheckId>,
    /// The time of the first failure since the last success, and the latest error.
    failure: Option<(Instant, Error)>,
}

impl CheckState {
    /// Notes a request, even if the session cannot start the check now.
    pub(super) fn on_requested(&mut self, id: CheckId) {
        self.last_requested = Some(id);
    }

    /// The check to repeat if the walsender's exit has left it unanswered.
    pub(super) fn last_requested(&self) -> Option<CheckId> {
        self.last_requested
    }

    /// Replaces the running check. A check proceeds only while [`Self::finish`] is polled.
    pub(super) fn start(&mut self, id: CheckId, check: BoxFuture<'static, CheckResult>) {
        self.running = Some((id, check));
    }

    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Waits for the running check, or returns `None` at once if there is none. Cancel safe.
    pub(super) async fn finish(&mut self) -> Option<(CheckId, CheckResult)> {
        let (id, check) = self.running.as_mut()?;
        let finished = (*id, check.await);
        self.running = None;
        Some(finished)
    }

    pub(super) fn on_success(&mut self) {
        self.failure = None;
    }

    /// Records a failed check, and returns the time that has passed since the first of the consecutive failures.
    pub(super) fn on_failure(&mut self, error: Error) -> Duration {
        let since = self.failure.take().map_or_else(Instant::now, |(since, _)| since);
        self.failure = Some((since, error));
        since.elapsed()
    }

    /// Returns `None` unless the latest check has failed.
    pub(super) fn failure(&self) -> Option<&(Instant, Error)> {
        self.failure.as_ref()
    }
}
