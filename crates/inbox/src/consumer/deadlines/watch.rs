//! Ends the waits for the database that reach the deadline, and reports them in the status.
//!
//! Each wait measures its own time. If it is aborted, it returns an error, after which the end of the loan closes the
//! connection.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::select;
use tokio::time::{Instant, sleep};

use super::judge::{Phase, Verdict, judge};
use crate::consumer::errors::{BoxError, Crowded, Unanswered, describe, is_refusal};
use crate::consumer::telemetry::status::{Health, NotReady, Problem};

/// The unit in which a wait is measured. A stall of the process counts as one tick, however long it lasts.
pub(crate) const TICK: Duration = Duration::from_millis(500);

const LATE_COMMIT: &str =
    "a commit has not been answered in time, and may be waiting for a synchronous standby";

/// What the waits of one consumer have in common.
pub(crate) struct Waits {
    /// How long the database may take to answer.
    pub(crate) deadline: Duration,
    health: Health,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// How often the database has answered the library's own statements.
    answers: u64,
    answered_at: Option<Instant>,
    /// The number of loans whose current transaction has had an answer.
    under_way: usize,
    late_commits: usize,
    /// The status has a problem that the next answer can clear.
    is_reported: bool,
}

impl Waits {
    pub(crate) fn new(deadline: Duration, health: Health) -> Self {
        Self { deadline, health, state: Mutex::default() }
    }

    /// Starts to watch a loan that has no connection yet.
    pub(crate) fn watch(&self) -> Watch<'_> {
        Watch {
            waits: self,
            earlier_answers: self.state().answers.into(),
            is_under_way: false.into(),
            is_aborted: false.into(),
        }
    }

    /// Returns the number of transactions that have a working connection.
    pub(super) fn under_way(&self) -> usize {
        self.state().under_way
    }

    /// Connecting has a time limit of its own, so a question can fail without reaching the deadline.
    pub(super) fn report_if_silent(&self) {
        let answered_at = self.state().answered_at;
        if answered_at.is_some_and(|time| time.elapsed() > self.deadline) {
            self.report(Unanswered(self.deadline).to_string());
        }
    }

    fn report(&self, detail: String) {
        let mut state = self.state();
        state.is_reported = true;
        self.health.set_overdue(Problem::new(NotReady::Database, detail), self.deadline);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Watches the consecutive transactions of one loan.
pub(crate) struct Watch<'a> {
    waits: &'a Waits,
    /// The consumer's number of answers when the current transaction started.
    earlier_answers: AtomicU64,
    is_under_way: AtomicBool,
    is_aborted: AtomicBool,
}

impl Watch<'_> {
    /// Waits for a connection or for an answer. The error is [`Crowded`] if that explains it.
    pub(crate) async fn wait<T>(
        &self,
        phase: Phase,
        answer: impl Future<Output = Result<T, BoxError>>,
    ) -> Result<T, BoxError> {
        self.race(phase, answer, pending()).await.map_err(|error| {
            let is_crowded = phase == Phase::Starting && is_refusal(&*error) && self.is_answered();
            if is_crowded { Crowded(describe(&*error)).into() } else { error }
        })
    }

    /// Waits for a commit that may need a standby. From the deadline on, it also polls `ended`, which must complete only
    /// if the server no longer has the transaction.
    pub(crate) async fn wait_for_commit(
        &self,
        commit: impl Future<Output = Result<(), BoxError>>,
        ended: impl Future<Output = ()>,
    ) -> Result<(), BoxError> {
        self.race(Phase::Commit, commit, ended).await
    }

    /// Notes that a transaction is about to begin on a connection.
    pub(crate) fn restart(&self) {
        let mut state = self.waits.state();
        state.under_way -= usize::from(self.is_under_way.swap(false, Relaxed));
        self.earlier_answers.store(state.answers, Relaxed);
    }

    pub(crate) fn note_answer(&self) {
        let mut state = self.waits.state();
        state.under_way += usize::from(!self.is_under_way.swap(true, Relaxed));
        state.answers += 1;
        state.answered_at = Some(Instant::now());
        if state.late_commits == 0 && std::mem::take(&mut state.is_reported) {
            self.waits.health.clear_overdue();
        }
    }

    /// Gives the connection up, so that every later wait fails at once.
    pub(super) fn abort(&self) {
        self.is_aborted.store(true, Relaxed);
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.is_aborted.load(Relaxed)
    }

    async fn race<T>(
        &self,
        phase: Phase,
        answer: impl Future<Output = Result<T, BoxError>>,
        ended: impl Future<Output = ()>,
    ) -> Result<T, BoxError> {
        if !self.is_aborted() {
            select! {
                biased;
                result = answer => return result,
                () = self.expire(phase, ended) => self.abort(),
            }
        }
        Err(Unanswered(self.waits.deadline).into())
    }

    /// Completes when the wait must end.
    async fn expire(&self, phase: Phase, ended: impl Future<Output = ()>) {
        let waits = self.waits;
        let mut waited = Duration::ZERO;
        while waited <= waits.deadline {
            sleep(TICK).await;
            waited += TICK;
        }
        match judge(phase, self.is_answered()) {
            Verdict::Discard => {}
            Verdict::Abort => waits.report(Unanswered(waits.deadline).to_string()),
            Verdict::Unready => {
                let _late = LateCommit::new(waits);
                ended.await;
                // The commit's own answer may be on its way.
                sleep(TICK).await;
            }
        }
    }

    /// Whether the loop is working although this transaction gets no answer.
    fn is_answered(&self) -> bool {
        let state = self.waits.state();
        let is_recent = state.answered_at.is_some_and(|time| time.elapsed() <= self.waits.deadline / 2);
        let others_under_way = state.under_way - usize::from(self.is_under_way.load(Relaxed));
        is_recent && (state.answers > self.earlier_answers.load(Relaxed) || others_under_way > 0)
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.waits.state().under_way -= usize::from(*self.is_under_way.get_mut());
    }
}

/// Keeps the consumer unready while it exists, even if other statements are answered.
struct LateCommit<'a>(&'a Waits);

impl<'a> LateCommit<'a> {
    fn new(waits: &'a Waits) -> Self {
        waits.state().late_commits += 1;
        waits.report(LATE_COMMIT.to_owned());
        Self(waits)
    }
}

impl Drop for LateCommit<'_> {
    fn drop(&mut self) {
        self.0.state().late_commits -= 1;
    }
}
