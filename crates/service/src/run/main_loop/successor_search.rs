//! Finds out whether a standby can use the broker while this relay cannot.
//!
//! A lack of answers from the broker only starts the search for a successor. The decision takes three runs of the same
//! [`BrokerProbe`]: a standby's succeeds, then this relay's fails, and then a standby's succeeds again. An outage that all
//! relays share does not give that sequence, even when it begins or ends between two probes. [`super::standby_probe`] has the
//! standby's part.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use postrider_postgres::source::handover::{wait_for_end_of_offers, wait_for_offer};
use postrider_postgres::{Admin, Error};
use postrider_relay::WindowEnd;
use tokio::time::sleep;
use tracing::debug;

use super::broker_probe::{Access, BrokerProbe};

/// How long publishing must fail before the search begins. An ordinary reconnection takes less.
const SEARCH_AFTER: Duration = Duration::from_secs(5);
/// Failures count as one period if they are at most this far apart, as retries are with the default settings.
const FORGET_AFTER: Duration = Duration::from_secs(15);
/// A second offer that takes longer may only show that a shared outage has ended, so this relay repeats its own probe.
const FAILURE_VALID_FOR: Duration = Duration::from_secs(6);
/// The pause after this relay's own probe has succeeded, or PostgreSQL has not answered.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Watches the publishing of one session, and looks for a successor while it fails.
#[derive(Default)]
pub(super) struct SuccessorSearch {
    pub(super) failures: Failures,
    pub(super) running: Option<BoxFuture<'static, Option<String>>>,
}

/// The first and the latest time at which the relay has waited in vain since the broker last answered a whole window.
#[derive(Default)]
pub(super) struct Failures(Option<(Instant, Instant)>);

#[derive(Clone)]
pub(super) struct Search {
    pub(super) slot: String,
    pub(super) probe: BrokerProbe,
}

impl SuccessorSearch {
    /// Notes how a window has ended. A rejection by a full queue is an answer too.
    pub(super) fn on_result(&mut self, end: &WindowEnd) {
        if *end == WindowEnd::Complete {
            self.reset();
        } else {
            self.failures.record(Instant::now());
        }
    }

    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Waits until a standby should take over, and returns what this relay has failed to do. Cancel safe.
    pub(super) async fn due(&mut self) -> String {
        if let Some(search) = &mut self.running
            && let Some(why) = search.await
        {
            self.reset();
            return why;
        }
        self.running = None;
        std::future::pending().await
    }
}

impl Failures {
    pub(super) fn record(&mut self, now: Instant) {
        self.0 = Some((self.recent(now).map_or(now, |(first, _)| first), now));
    }

    pub(super) fn persist(&self, now: Instant) -> bool {
        self.recent(now).is_some_and(|(first, latest)| latest - first >= SEARCH_AFTER)
    }

    fn recent(&self, now: Instant) -> Option<(Instant, Instant)> {
        self.0.filter(|(_, latest)| now - *latest <= FORGET_AFTER)
    }
}

impl Search {
    /// Returns `None` when it is time to search again, on the connection that the session has by then.
    pub(super) async fn run(self, admin: Admin) -> Option<String> {
        match Box::pin(self.compare_with_standby(admin)).await {
            Ok(Some(why)) => return Some(why),
            Ok(None) => {}
            Err(error) => debug!("could not look for a standby: {error}"),
        }
        sleep(RETRY_AFTER).await;
        None
    }

    /// Waits for a standby's offers, however slow it is. Returns this relay's failure if the standby does better.
    async fn compare_with_standby(&self, admin: Admin) -> Result<Option<String>, Error> {
        wait_for_offer(&admin, &self.slot).await?;
        let (failure, ended) = tokio::join!(self.own_failure(), wait_for_end_of_offers(&admin, &self.slot));
        ended?;
        if failure.is_none() {
            return Ok(None);
        }
        let failed_at = Instant::now();
        wait_for_offer(&admin, &self.slot).await?;
        Ok(if failed_at.elapsed() > FAILURE_VALID_FOR { self.own_failure().await } else { failure })
    }

    async fn own_failure(&self) -> Option<String> {
        match self.probe.run().await {
            Access::Denied(why) | Access::Failed(why) => Some(why),
            Access::Usable | Access::Blocked => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuing_failures_start_a_search() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (times, now, expected) in [
            (&[0][..], 10, false),
            (&[0, 4], 10, false),
            (&[0, 4, 8], 10, true),
            (&[0, 4, 8], 30, false),
            (&[0, 30], 30, false),
        ] {
            let mut failures = Failures::default();
            for &time in times {
                failures.record(at(time));
            }
            assert_eq!(failures.persist(at(now)), expected, "failures at {times:?}, seen at {now}");
        }
    }
}
