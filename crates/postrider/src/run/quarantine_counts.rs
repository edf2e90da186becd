//! Counts quarantined events by reason for `/status` and the status page.
//!
//! The query uses a separate connection and runs only while the quarantine is not empty.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use postrider_postgres::{Admin, Error, RelayTarget, Server, Undelivered};
use tracing::debug;

/// Number of events per reason.
pub(crate) type Reasons = BTreeMap<String, u64>;

/// The interval between counts while the total changes.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The interval between counts while it does not.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Schedules and runs the count.
pub(crate) struct QuarantineCounts {
    server: Server,
    target: RelayTarget,
    /// The total according to the state machine; `None` without a session.
    events: Option<u64>,
    /// The total at the last count, and the time of that count.
    counted: Option<(u64, Instant)>,
    running: Option<(u64, BoxFuture<'static, Result<Undelivered, Error>>)>,
}

impl QuarantineCounts {
    pub(crate) fn new(server: Server, target: RelayTarget) -> Self {
        Self { server, target, events: None, counted: None, running: None }
    }

    /// Sets the current number of quarantined events.
    pub(crate) fn set_total(&mut self, events: u64) {
        self.events = Some(events);
    }

    pub(crate) fn on_session_start(&mut self, server: &Server) {
        self.server = server.clone();
    }

    pub(crate) fn on_session_end(&mut self) {
        (self.events, self.counted, self.running) = (None, None, None);
    }

    /// Waits for the next count, which is `None` if the query failed. Cancel safe.
    ///
    /// This sets no timer, because the main loop calls it again several times per second.
    pub(crate) async fn next(&mut self) -> Option<Reasons> {
        if self.running.is_none() {
            let Some(events) = self.events.filter(|events| self.is_due(*events)) else {
                return std::future::pending().await;
            };
            if events == 0 {
                self.counted = Some((0, Instant::now()));
                return Some(Reasons::new());
            }
            let (server, target) = (self.server.clone(), self.target.clone());
            let count = async move { Admin::connect(&server).await?.undelivered(target.slot()).await };
            self.running = Some((events, Box::pin(count)));
        }
        let (events, count) = self.running.as_mut().expect("a count is running");
        let (events, result) = (*events, count.await);
        (self.running, self.counted) = (None, Some((events, Instant::now())));
        result
            .inspect_err(|error| debug!("the quarantine was not counted by reason: {error}"))
            .ok()
            .map(|undelivered| undelivered.reasons)
    }

    fn is_due(&self, events: u64) -> bool {
        self.counted.is_none_or(|(before, at)| match (before == events, events) {
            (true, 0) => false,
            (true, _) => at.elapsed() >= INTERVAL_MAX,
            (false, _) => at.elapsed() >= INTERVAL_MIN,
        })
    }
}
