//! Takes the deferred messages that are due, and starts a job for each.

use std::sync::Arc;
use std::time::Duration;

use tokio::select;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

use super::retry::{Retries, read_job};
use super::take::Taker;
use crate::consumer::Settings;
use crate::consumer::errors::Crowded;
use crate::consumer::handling::backoff::Retry;
use crate::consumer::handling::gate::Gate;
use crate::consumer::handling::liveness::CANCEL_LIMIT;
use crate::consumer::stop::Stop;
use crate::consumer::telemetry::status::{Health, Problem};
use crate::error::Error;

/// How often the database is asked while nothing is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pauses while the database is unavailable.
const OUTAGE: Retry = Retry { first: POLL_INTERVAL, max: Duration::from_secs(4), jitter: 0.2 };

/// Runs up to `workers` jobs at a time, independently of the broker and of the workers that handle deliveries.
pub(crate) struct Dispatcher {
    settings: Arc<Settings>,
    taker: Taker,
    retries: Arc<Retries>,
    gate: Gate,
    health: Health,
    stop: Stop,
    jobs: JoinSet<()>,
    /// The number of consecutive calls that have failed.
    outages: u32,
}

/// When to call `inbox_take` again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextTake {
    Now,
    /// After this time, or when a job ends.
    After(Duration),
    /// When no other handler is running.
    Alone,
    /// When the job that runs alone has ended.
    AfterJobs,
}

impl Dispatcher {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        taker: Taker,
        retries: Retries,
        gate: &Gate,
        health: &Health,
        stop: &Stop,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            taker,
            retries: Arc::new(retries),
            gate: gate.clone(),
            health: health.clone(),
            stop: stop.clone(),
            jobs: JoinSet::new(),
            outages: 0,
        }
    }

    /// Runs until the consumer is asked to stop and the jobs have ended.
    pub(crate) async fn run(mut self) {
        let stop = self.stop.clone();
        let mut next = NextTake::Now;
        loop {
            let alone = next == NextTake::Alone;
            // The turn comes first, because a message that is taken and not claimed is soon offered again.
            let turn = select! {
                biased;
                () = stop.requested() => break,
                turn = async { self.wait(next).await; self.gate.turn(alone).await } => turn,
            };
            // A take may already have committed, so a shutdown gives it some time.
            let taken = select! {
                taken = Box::pin(self.taker.take(alone)) => taken,
                () = stop.requested_for(CANCEL_LIMIT) => break,
            };
            let started = taken.and_then(|row| {
                Ok(match row.try_get("verdict")? {
                    "retry" => {
                        let job = read_job(&row, alone, self.settings.check_sequence)?;
                        self.jobs.spawn(Arc::clone(&self.retries).retry(job, turn));
                        if alone { NextTake::AfterJobs } else { NextTake::Now }
                    }
                    "idle" => NextTake::After(POLL_INTERVAL),
                    "again" | "slow" => NextTake::Now,
                    "alone" => NextTake::Alone,
                    other => return Err(Error::Unknown(other.to_owned()).into()),
                })
            });
            // The loop's other transactions are using the connections, so it is working.
            let started = started.or_else(|error| {
                if error.is::<Crowded>() { Ok(NextTake::After(POLL_INTERVAL)) } else { Err(error) }
            });
            let problem = started.as_ref().err().map(|error| Problem::database(&**error));
            if self.health.set_retries(problem.as_ref())
                && let Some(new) = problem
            {
                tracing::warn!("cannot retry deferred messages: {}", new.detail);
            }
            self.outages = if started.is_ok() { 0 } else { self.outages.saturating_add(1) };
            next = started.unwrap_or_else(|_| NextTake::After(OUTAGE.delay(self.outages)));
        }
        self.wait_for_jobs(0).await;
    }

    /// Waits until the next take is due and a worker is free.
    async fn wait(&mut self, next: NextTake) {
        match next {
            NextTake::Now => {}
            NextTake::After(pause) => select! {
                Some(ended) = self.jobs.join_next() => on_job_end(ended),
                () = sleep(pause) => {}
            },
            NextTake::Alone | NextTake::AfterJobs => self.wait_for_jobs(0).await,
        }
        while let Some(ended) = self.jobs.try_join_next() {
            on_job_end(ended);
        }
        self.wait_for_jobs(self.settings.workers - 1).await;
    }

    /// Waits until at most `remaining` jobs are running.
    async fn wait_for_jobs(&mut self, remaining: usize) {
        while self.jobs.len() > remaining
            && let Some(ended) = self.jobs.join_next().await
        {
            on_job_end(ended);
        }
    }
}

fn on_job_end(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        // The message is offered again, as after a crash.
        tracing::error!("the retry of a deferred message was aborted: {error}");
    }
}
