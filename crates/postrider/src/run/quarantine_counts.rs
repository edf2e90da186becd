//! What is in quarantine, by reason: counted now and then on a connection of its own, for people.
//!
//! Invariant: it is asked only while something is there, at most every few seconds, and nothing waits for the answer.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::{Duration, Instant};

use postrider_postgres::{Admin, Error, Server, Subject, Undelivered};
use tracing::debug;

/// How many events there are of each reason.
pub(crate) type Reasons = BTreeMap<String, u64>;

type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The shortest pause between two counts, and the longest while something is there.
const PAUSE: Duration = Duration::from_secs(2);
const EVERY: Duration = Duration::from_secs(60);

/// The tie to the counts.
pub(crate) struct TallyLink {
    server: Server,
    subject: Subject,
    /// Undelivered events as the core knows them; None without a session.
    events: Option<u64>,
    /// How many of them there were when they were last counted, and when that was.
    counted: Option<(u64, Instant)>,
    doing: Option<(u64, Pending<Result<Undelivered, Error>>)>,
}

impl TallyLink {
    pub(crate) fn new(server: Server, subject: Subject) -> Self {
        Self { server, subject, events: None, counted: None, doing: None }
    }

    /// So many events are in quarantine.
    pub(crate) fn expect(&mut self, events: u64) {
        self.events = Some(events);
    }

    /// The session is over.
    pub(crate) fn end(&mut self) {
        (self.events, self.counted, self.doing) = (None, None, None);
    }

    /// The next count; None if it cannot be had. Cancel safe. Whoever waits looks again now and then: there is no timer.
    pub(crate) async fn next(&mut self) -> Option<Reasons> {
        if self.doing.is_none() {
            let Some(events) = self.events.filter(|events| self.is_due(*events)) else {
                return std::future::pending().await;
            };
            if events == 0 {
                self.counted = Some((0, Instant::now()));
                return Some(Reasons::new());
            }
            let (server, subject) = (self.server.clone(), self.subject.clone());
            let count = async move { Admin::connect(&server).await?.undelivered(subject.slot()).await };
            self.doing = Some((events, Box::pin(count)));
        }
        let (events, count) = self.doing.as_mut().expect("it was just begun");
        let (events, done) = (*events, count.await);
        (self.doing, self.counted) = (None, Some((events, Instant::now())));
        done.inspect_err(|error| debug!("the quarantine was not counted by reason: {error}"))
            .ok()
            .map(|undelivered| undelivered.reasons)
    }

    fn is_due(&self, events: u64) -> bool {
        self.counted.is_none_or(|(before, at)| match (before == events, events) {
            (true, 0) => false,
            (true, _) => at.elapsed() >= EVERY,
            (false, _) => at.elapsed() >= PAUSE,
        })
    }
}
