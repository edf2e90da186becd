//! Whether the consumer is able to handle messages, for the application's readiness probe.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::counters::ConsumerMetrics;
use crate::consumer::errors::describe;

/// A view of a consumer's [`Status`], from [`Consumer::health`](crate::consumer::Consumer::health). It can be cloned and sent
/// to other threads.
#[derive(Clone, Debug)]
pub struct Health {
    state: Arc<Mutex<State>>,
    metrics: Arc<ConsumerMetrics>,
}

/// Whether a consumer is subscribed and able to handle messages, and if not, why.
///
/// It is displayed as `ready` or as `REASON: DETAIL`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status(Option<Problem>);

/// Why a consumer is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NotReady {
    /// It has not subscribed yet.
    Starting,
    /// It cannot reach the broker or subscribe to the queue.
    Broker,
    /// It cannot reach the database or use the inbox.
    Database,
    /// Its deferred messages have reached their limit.
    Full,
    /// It has been asked to stop.
    Stopped,
}

/// Something that keeps the consumer from handling messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) reason: NotReady,
    pub(crate) detail: String,
}

/// Each part of the loop clears only its own problem, so that one that works cannot hide another.
#[derive(Debug, Default)]
struct State {
    stopped: bool,
    subscription: Option<Problem>,
    deliveries: Option<Problem>,
    retries: Option<Problem>,
    overdue: Option<Problem>,
    /// When the database was first found unusable without a break, and for how long it had been so by then.
    unable: Option<(Instant, Duration)>,
    /// Whether a server has been unusable since the consumer was last ready.
    had_outage: bool,
}

impl Problem {
    pub(crate) fn new(reason: NotReady, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into() }
    }

    pub(crate) fn database(error: &(dyn std::error::Error + 'static)) -> Self {
        Self::new(NotReady::Database, describe(error))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.reason == NotReady::Full
    }
}

impl Health {
    pub(crate) fn new(metrics: Arc<ConsumerMetrics>) -> Self {
        let starting = Problem::new(NotReady::Starting, "the consumer has not subscribed yet");
        let state = State { subscription: Some(starting), ..State::default() };
        Self { state: Arc::new(Mutex::new(state)), metrics }
    }

    /// Returns the current status. This performs no I/O.
    pub fn status(&self) -> Status {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).status()
    }

    /// Sets why the consumer has no subscription. The problems of the previous one's deliveries no longer apply.
    pub(crate) fn set_subscription(&self, problem: Option<&Problem>) {
        self.update(|state| (state.subscription, state.deliveries) = (problem.cloned(), None));
    }

    /// Notes a subscription that has begun although the database has been unusable for `lasted`.
    pub(crate) fn set_subscribed_in_outage(&self, lasted: Duration) {
        self.update(|state| {
            state.deliveries = state.subscription.take();
            state.unable = Some((Instant::now(), lasted.max(state.unable_for())));
        });
    }

    /// Sets what keeps the consumer from handling the broker's deliveries.
    pub(crate) fn set_deliveries(&self, problem: Option<&Problem>) {
        self.update(|state| state.deliveries = problem.cloned());
    }

    /// Sets what keeps the consumer from retrying deferred messages, and returns whether that has changed.
    pub(crate) fn set_retries(&self, problem: Option<&Problem>) -> bool {
        self.update(|state| std::mem::replace(&mut state.retries, problem.cloned())).as_ref() != problem
    }

    /// Notes that a delivery or a retry has been claimed. An earlier outage is over, however long its handler takes.
    pub(crate) fn note_claim(&self, is_retry: bool) {
        self.update(|state| {
            let slot = if is_retry { &mut state.retries } else { &mut state.deliveries };
            slot.take_if(|problem| problem.reason == NotReady::Database);
        });
    }

    /// Reports a wait for the database that has already `lasted` too long.
    pub(crate) fn set_overdue(&self, problem: Problem, lasted: Duration) {
        self.update(|state| {
            state.overdue = Some(problem);
            state.unable = Some((Instant::now(), lasted.max(state.unable_for())));
        });
    }

    pub(crate) fn clear_overdue(&self) {
        self.update(|state| state.overdue = None);
    }

    /// Returns what keeps the consumer's work from using the database, and for how long that has been so.
    pub(crate) fn database_problem(&self) -> Option<(Problem, Duration)> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        Some((state.database_problem()?.clone(), state.unable_for()))
    }

    pub(crate) fn set_stopped(&self) {
        self.update(|state| state.stopped = true);
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        state.unable = state
            .database_problem()
            .map(|_| state.unable.unwrap_or_else(|| (Instant::now(), Duration::ZERO)));
        let status = state.status();
        self.metrics.connected(status.is_ready());
        state.had_outage |= matches!(status.reason(), Some(NotReady::Database | NotReady::Broker));
        let has_reconnected = status.is_ready() && std::mem::take(&mut state.had_outage);
        drop(state); // The application's subscriber may read the status.
        if has_reconnected {
            tracing::warn!("reconnected, and ready to handle messages");
        }
        result
    }
}

impl State {
    fn status(&self) -> Status {
        Status(if self.stopped {
            Some(Problem::new(NotReady::Stopped, "the consumer has been asked to stop"))
        } else {
            self.subscription.iter().chain(self.problems_of_work()).next().cloned()
        })
    }

    fn problems_of_work(&self) -> impl Iterator<Item = &Problem> {
        [&self.deliveries, &self.retries, &self.overdue].into_iter().flatten()
    }

    fn database_problem(&self) -> Option<&Problem> {
        self.problems_of_work().find(|problem| problem.reason == NotReady::Database)
    }

    fn unable_for(&self) -> Duration {
        self.unable.map_or(Duration::ZERO, |(since, before)| before + since.elapsed())
    }
}

impl Status {
    /// Whether the consumer is subscribed and able to handle messages. The standby of a single active consumer is
    /// ready, and so is a consumer whose handler fails.
    pub fn is_ready(&self) -> bool {
        self.0.is_none()
    }

    /// Why the consumer is not ready, or `None` if it is.
    pub fn reason(&self) -> Option<NotReady> {
        self.0.as_ref().map(|problem| problem.reason)
    }

    /// An explanation of the reason, usually with the server's message. It is empty if the consumer is ready.
    pub fn detail(&self) -> &str {
        self.0.as_ref().map_or("", |problem| &problem.detail)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            None => f.write_str("ready"),
            Some(Problem { reason, detail }) => write!(f, "{reason}: {detail}"),
        }
    }
}

impl NotReady {
    /// The reason's name, such as `broker`. The libraries for other languages use the same.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Broker => "broker",
            Self::Database => "database",
            Self::Full => "full",
            Self::Stopped => "stopped",
        }
    }
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
