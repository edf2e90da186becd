//! Watches every wait for the database from one task.
//!
//! The rules are in [`judge`](mod@super::judge). This module collects what they need to know, and carries out their
//! verdicts. An aborted wait returns an error, after which the end of the loan closes the connection.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use tokio::select;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::judge::{Phase, Seen, Verdict, Waiting, judge};
use super::watch::{Clock, Purpose, Watch};
use crate::consumer::errors::{BoxError, Crowded, Unanswered, describe, is_refusal};
use crate::consumer::telemetry::status::{Health, NotReady, Problem};

/// The time between two looks at the open transactions.
pub(crate) const TICK: Duration = Duration::from_millis(500);

/// The age at which a transaction gets its first heartbeat.
const SLOW: Duration = Duration::from_secs(1);

/// How long a task may take to notice that its wait is aborted.
const ABORT_LIMIT: Duration = Duration::from_secs(5);

/// The longest wait of a heartbeat that has a connection. Heartbeats run one at a time, so it delays the next ones.
const HEARTBEAT_LIMIT: Duration = Duration::from_secs(10);

/// Limits the list during a long outage. Heartbeats take the other sessions for frozen if they block anything.
const MOST_ABANDONED: usize = 1000;

const NO_STANDBY: &str = "a commit is waiting for a synchronous standby";

pub(crate) struct Watchdog {
    /// How long a connection may show no sign of life.
    pub(crate) deadline: Duration,
    health: Health,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    clock: Clock,
    /// The transactions by the numbers that identify their sessions.
    open: HashMap<i32, Watch>,
    /// The numbers of transactions whose connections were closed, and whose sessions may still hold locks.
    abandoned: VecDeque<i32>,
    /// The count of answers when a problem was reported. A later answer can clear that problem.
    reported_at: Option<u64>,
}

/// A session that a heartbeat asks the server about.
#[derive(Serialize)]
pub(crate) struct Question {
    number: i32,
    backend: Option<i32>,
    /// The seconds since the transaction began.
    age: f64,
    /// The wait to which the answer belongs, unless the transaction is abandoned.
    #[serde(skip)]
    wait: Option<u64>,
}

/// The transactions that the process stands behind, and those that it has given up.
#[derive(Serialize)]
pub(crate) struct Roll {
    live: Vec<i32>,
    abandoned: Vec<i32>,
}

impl Watchdog {
    pub(crate) fn new(deadline: Duration, health: Health) -> Self {
        Self { deadline, health, state: Mutex::default() }
    }

    /// Starts to watch a transaction that has no connection yet.
    pub(crate) fn watch(&self, purpose: Purpose) -> Watched<'_> {
        let mut state = self.state();
        let mut number = fastrand::i32(1..);
        while state.open.contains_key(&number) {
            number = fastrand::i32(1..);
        }
        let watch = Watch::new(purpose, &state.clock);
        let alarm = Arc::clone(&watch.alarm);
        state.open.insert(number, watch);
        Watched { watchdog: self, number, alarm }
    }

    /// Judges the open transactions until it is cancelled.
    pub(crate) async fn run(&self) {
        loop {
            sleep(TICK).await;
            let mut state = self.state();
            state.clock.now += TICK;
            for number in state.open.keys().copied().collect::<Vec<_>>() {
                self.examine(&mut state, number);
            }
            self.clear_if_recovered(&mut state);
        }
    }

    /// Returns the slow and the abandoned transactions. Heartbeats are needed while there are any.
    pub(crate) fn questions(&self) -> Vec<Question> {
        let state = self.state();
        let slow = state.open.iter().filter_map(|(&number, watch)| {
            let age = state.clock.now.saturating_sub(watch.started);
            // The first tick can come right after the start.
            (watch.is_live() && watch.is_connected && age > SLOW).then_some(Question {
                number,
                backend: watch.backend,
                age: age.as_secs_f64(),
                wait: Some(watch.wait.ordinal),
            })
        });
        let abandoned =
            state.abandoned.iter().map(|&number| Question { number, backend: None, age: 0.0, wait: None });
        slow.chain(abandoned).collect()
    }

    /// Notes what a heartbeat has seen. After a failure, `sessions` is empty.
    pub(crate) fn note_observations(&self, questions: &[Question], sessions: &HashMap<i32, Seen>) {
        let state = &mut *self.state();
        for question in questions {
            let seen = sessions.get(&question.number).copied().unwrap_or(Seen::Unknown);
            match (question.wait, state.open.get_mut(&question.number)) {
                (Some(wait), Some(watch)) if wait == watch.wait.ordinal => {
                    watch.note_observation(seen, &mut state.clock);
                }
                (None, _) if seen == Seen::Gone => {
                    state.abandoned.retain(|number| *number != question.number);
                }
                _ => {}
            }
        }
    }

    /// Whether a lock may belong to one of our own dead connections, which is part of an outage.
    pub(crate) fn has_abandoned(&self) -> bool {
        !self.state().abandoned.is_empty()
    }

    pub(crate) fn roll(&self) -> Roll {
        let state = self.state();
        let mut live: Vec<_> =
            state.open.iter().filter(|(_, it)| it.is_live()).map(|(number, _)| *number).collect();
        if live.is_empty() {
            // One heartbeat is still needed to find frozen retries.
            live.push(0);
        }
        Roll { live, abandoned: state.abandoned.iter().copied().collect() }
    }

    fn examine(&self, state: &mut State, number: i32) {
        let watch = &state.open[&number];
        let (phase, answered) = (watch.judged_phase(), self.is_answered(state, number));
        let late = state.clock.now.saturating_sub(watch.wait.since) > self.limit_of(watch);
        // Neither driver shows its traffic.
        let verdict = judge(phase, late, &watch.wait.seen, watch.waiting, false, answered);
        let in_trouble = matches!(verdict, Verdict::Unready | Verdict::Abort);
        if in_trouble {
            let is_committing = watch.wait.seen.last() == Some(&Seen::Committing);
            let detail =
                if is_committing { NO_STANDBY.to_owned() } else { Unanswered(self.deadline).to_string() };
            state.reported_at = Some(state.clock.answers);
            self.health.set_overdue(Problem::new(NotReady::Database, detail), self.deadline);
        }
        let Some(watch) = state.open.get_mut(&number) else { return };
        watch.in_trouble = in_trouble || (watch.in_trouble && watch.is_aborted);
        if matches!(verdict, Verdict::Abort | Verdict::Discard) {
            watch.is_aborted = true;
            watch.restart_wait(&state.clock);
            watch.alarm.notify_one();
        }
    }

    /// The time for which the connection may show no sign of life.
    fn limit_of(&self, watch: &Watch) -> Duration {
        match watch.purpose {
            _ if watch.is_aborted => ABORT_LIMIT,
            Purpose::Heartbeat if watch.is_connected => self.deadline.min(HEARTBEAT_LIMIT),
            _ => self.deadline,
        }
    }

    /// Whether the loop is working although this transaction gets no answer.
    fn is_answered(&self, state: &State, number: i32) -> bool {
        let (clock, watch) = (&state.clock, &state.open[&number]);
        let is_recent = clock.answers > 0 && clock.now.saturating_sub(clock.answered_at) <= self.deadline / 2;
        let is_under_way =
            |(other, it): (&i32, &Watch)| *other != number && it.is_live() && it.phase != Phase::Starting;
        watch.purpose == Purpose::Work
            && is_recent
            && (clock.answers > watch.earlier_answers || state.open.iter().any(is_under_way))
    }

    fn clear_if_recovered(&self, state: &mut State) {
        if state.reported_at.is_some_and(|answers| answers < state.clock.answers)
            && !state.open.values().any(|watch| watch.in_trouble)
        {
            state.reported_at = None;
            self.health.clear_overdue();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The side of a [`Watch`] that belongs to the waiting task. It serves the consecutive transactions of one loan.
pub(crate) struct Watched<'a> {
    watchdog: &'a Watchdog,
    /// Identifies the session through an advisory lock. The SQL functions call this the process.
    pub(crate) number: i32,
    alarm: Arc<Notify>,
}

impl Watched<'_> {
    /// Waits for a connection or for an answer. The error is [`Crowded`] if that explains it.
    pub(crate) async fn wait<T>(
        &self,
        phase: Phase,
        answer: impl Future<Output = Result<T, BoxError>>,
    ) -> Result<T, BoxError> {
        let result = self.run(phase, Waiting::Yes, answer).await.unwrap_or_else(|late| Err(late.into()));
        result.map_err(|error| {
            let is_crowded = phase == Phase::Starting
                && is_refusal(&*error)
                && self.watchdog.is_answered(&self.watchdog.state(), self.number);
            if is_crowded { Crowded(describe(&*error)).into() } else { error }
        })
    }

    /// Runs `work` in a new phase, unless the watchdog aborts it.
    pub(crate) async fn run<T>(
        &self,
        phase: Phase,
        waiting: Waiting,
        work: impl Future<Output = T>,
    ) -> Result<T, Unanswered> {
        let unanswered = Unanswered(self.watchdog.deadline);
        if self.is_aborted() {
            return Err(unanswered);
        }
        self.enter(phase, waiting);
        select! {
            biased;
            result = work => Ok(result),
            () = self.alarm.notified() => Err(unanswered),
        }
    }

    pub(crate) fn enter(&self, phase: Phase, waiting: Waiting) {
        self.update(|watch, clock| {
            (watch.phase, watch.waiting) = (phase, waiting);
            watch.restart_wait(clock);
        });
    }

    /// Notes that a transaction is about to begin on a connection.
    pub(crate) fn restart(&self) {
        self.update(|watch, clock| {
            (watch.is_connected, watch.backend) = (true, None);
            (watch.started, watch.earlier_answers) = (clock.now, clock.answers);
        });
    }

    pub(crate) fn note_answer(&self) {
        self.update(Watch::note_answer);
    }

    pub(crate) fn set_backend(&self, backend: i32) {
        self.update(|watch, _| watch.backend = Some(backend));
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.update(|watch, _| watch.is_aborted)
    }

    /// Notes that the connection was closed inside a transaction. The server may not have noticed.
    pub(crate) fn abandon(&self) {
        let mut state = self.watchdog.state();
        // The server ends a heartbeat's session when it has been idle for some seconds.
        if state.open[&self.number].purpose == Purpose::Work {
            state.abandoned.push_back(self.number);
        }
        if state.abandoned.len() > MOST_ABANDONED {
            state.abandoned.pop_front();
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut Watch, &mut Clock) -> T) -> T {
        let state = &mut *self.watchdog.state();
        change(
            state.open.get_mut(&self.number).expect("only the destructor removes a watch"),
            &mut state.clock,
        )
    }
}

impl Drop for Watched<'_> {
    fn drop(&mut self) {
        let mut state = self.watchdog.state();
        state.open.remove(&self.number);
        self.watchdog.clear_if_recovered(&mut state);
    }
}
