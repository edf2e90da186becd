//! Takes the deferred messages that are due, and starts a job for each.

use std::sync::Arc;
use std::time::Duration;

use tokio::select;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;
use tokio_postgres::types::Type;

use super::retry::read_job;
use crate::consumer::Shared;
use crate::consumer::database::driver::Row;
use crate::consumer::errors::{BoxError, Crowded};
use crate::consumer::handling::backoff::Retry;
use crate::consumer::handling::liveness::CANCEL_LIMIT;
use crate::consumer::telemetry::status::Problem;
use crate::error::Error;
use crate::inbox::Parameters;

/// How often the database is asked while nothing is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pauses while the database is unavailable.
const OUTAGE: Retry = Retry { first: POLL_INTERVAL, max: Duration::from_secs(4), jitter: 0.2 };

/// Runs up to `workers` jobs at a time, independently of the broker and of the workers that handle deliveries.
pub(crate) struct Dispatcher {
    shared: Arc<Shared>,
    jobs: JoinSet<()>,
    bookmark: Option<String>,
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
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, jobs: JoinSet::new(), bookmark: None, outages: 0 }
    }

    /// Runs until the consumer is asked to stop and the jobs have ended.
    pub(crate) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut next = NextTake::Now;
        loop {
            let alone = next == NextTake::Alone;
            // The turn comes first, because a message that is taken and not claimed is soon offered again.
            let turn = select! {
                biased;
                () = shared.stop_requested() => break,
                turn = async { self.wait(next).await; shared.turn(alone).await } => turn,
            };
            // A take may already have committed, so a shutdown gives it some time.
            let taken = select! {
                taken = Box::pin(self.take(alone)) => taken,
                () = shared.stopped_for(CANCEL_LIMIT) => break,
            };
            let started = taken.and_then(|row| {
                Ok(match row.try_get("verdict")? {
                    "retry" => {
                        let job = read_job(&row, alone, shared.settings.check_sequence)?;
                        self.jobs.spawn(Arc::clone(&shared).retry(job, turn));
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
            if shared.health.set_retries(problem.as_ref())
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
        self.wait_for_jobs(self.shared.settings.workers - 1).await;
    }

    /// Waits until at most `remaining` jobs are running.
    async fn wait_for_jobs(&mut self, remaining: usize) {
        while self.jobs.len() > remaining
            && let Some(ended) = self.jobs.join_next().await
        {
            on_job_end(ended);
        }
    }

    /// Calls `inbox_take`, and sends the heartbeat that the verdict `slow` asks for.
    async fn take(&mut self, alone: bool) -> Result<Row, BoxError> {
        let shared = &self.shared;
        let mut loan = shared.connections.borrow().await?;
        let parameters: &Parameters<'_> = &[
            (&shared.inbox.consumer(), Type::TEXT),
            (&shared.settings.queue, Type::TEXT),
            (&alone, Type::BOOL),
            (&self.bookmark, Type::TEXT),
        ];
        let row = loan.call("select * from postrider.inbox_take($1, $2, $3, $4)", parameters).await?;
        self.bookmark = row.try_get("bookmark")?;
        if row.try_get::<&str>("verdict")? == "slow" {
            shared.look_for_frozen(&mut loan).await;
        }
        Ok(row)
    }
}

fn on_job_end(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        // The message is offered again, as after a crash.
        tracing::error!("the retry of a deferred message was aborted: {error}");
    }
}
