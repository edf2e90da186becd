//! Measures how long the stream has been silent, to detect a dead connection.

use std::time::Duration;

use tokio::time::Instant;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Tracks the time that [`crate::SlotStream::next`] has waited without receiving anything.
pub(super) struct StreamWatchdog {
    /// How long something that the server has sent may take to begin to arrive.
    pub(super) limit: Duration,
    since: Instant,
    listened_until: Instant,
}

/// If `next` was not called for this long, the relay has paused reading and the silence does not count.
const NOT_READING_AFTER: Duration = Duration::from_secs(1);

impl StreamWatchdog {
    pub(super) fn new(server_limit: Option<Duration>) -> StreamWatchdog {
        let now = Instant::now();
        StreamWatchdog {
            limit: server_limit.unwrap_or(Duration::from_secs(60)),
            since: now,
            listened_until: now,
        }
    }

    pub(super) fn listen(&mut self) -> Listening<'_> {
        if self.listened_until.elapsed() > NOT_READING_AFTER {
            self.since = Instant::now();
        }
        Listening(self)
    }

    pub(super) fn so_far(&self) -> Duration {
        if self.listened_until.elapsed() > NOT_READING_AFTER { Duration::ZERO } else { self.since.elapsed() }
    }
}

/// A guard that lives for one call of [`crate::SlotStream::next`].
pub(super) struct Listening<'a>(&'a mut StreamWatchdog);

impl Listening<'_> {
    pub(super) fn on_message(&mut self) {
        self.0.since = Instant::now();
    }
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        self.0.listened_until = Instant::now();
    }
}

/// Whether the walsender `pid` is reading or decoding WAL. Otherwise it waits for more WAL or for the network, and
/// has sent everything up to its position, or at least a keepalive.
///
/// While it works through a large transaction of other tables, it advances without sending anything.
pub async fn is_walsender_busy(admin: &Admin, pid: i32) -> Result<bool, Error> {
    // The state is null if the role may not see the activity.
    let statement = "select from pg_stat_get_activity($1::text::integer)
        where state is not null and (wait_event_type in ('Client', 'Activity')) is not true";
    admin.exists("inspect the walsender", Operation::Relay, statement, &[&pid.to_string()]).await
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn silence_counts_only_while_reading() {
        let mut silence = StreamWatchdog::new(Some(Duration::from_millis(200)));
        let listening = silence.listen();
        // One long call of `next`.
        sleep(NOT_READING_AFTER + Duration::from_millis(300)).await;
        drop(listening);
        assert!(silence.so_far() > NOT_READING_AFTER);
        // Reading is paused.
        sleep(NOT_READING_AFTER + Duration::from_millis(100)).await;
        assert!(silence.so_far().is_zero());
    }
}
