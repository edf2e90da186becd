//! A load generator that models a shop. Each transaction writes outbox rows and copies them to a ledger
//! table.
//!
//! Every event belongs to an order, whose row is locked until commit. `aggregate_seq` therefore follows
//! commit order without gaps, for any number of writers. The oracle reads the committed events from the
//! ledger ([`crate::oracle::Truth::of_ledger`]).

mod backlog;
mod bulk;
mod ledger;
mod load;
mod reminders;
mod transaction;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::eventually;
use transaction::{Connection, Outcome, Plan};

pub use backlog::Backlog;
pub use bulk::BulkWriter;
pub use ledger::create as create_shop;
pub use load::Load;
pub use reminders::Reminders;

/// The delay between reconnection attempts.
const PAUSE: Duration = Duration::from_millis(50);

/// Client-side progress counters. After a lost connection, only the ledger shows what was committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// Committed transactions.
    pub transactions: u64,
    /// Events in committed transactions.
    pub events: u64,
    /// Transactions rolled back on purpose.
    pub rolled_back: u64,
    /// Transactions interrupted by a lost connection or a deadlock. Some may have committed.
    pub broken: u64,
}

/// A group of writer tasks. Dropping it aborts them.
#[derive(Debug)]
pub struct Writer {
    counters: Arc<Counters>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<Result<()>>,
}

/// Counters shared by the writer tasks.
#[derive(Debug, Default)]
struct Counters {
    transactions: AtomicU64,
    events: AtomicU64,
    rolled_back: AtomicU64,
    broken: AtomicU64,
    commit_times: Mutex<HashMap<String, Instant>>,
}

impl Writer {
    /// Starts the writers; the shop must have been created ([`create_shop`]).
    pub fn start(url: &str, load: &Load) -> Self {
        Self::spawn(url, load, None)
    }

    fn spawn(url: &str, load: &Load, limit: Option<u64>) -> Self {
        let counters = Arc::new(Counters::default());
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for number in 0..load.writers {
            let task = WriteLoop {
                url: url.to_owned(),
                load: load.clone(),
                random: fastrand::Rng::with_seed(load.seed.wrapping_mul(1 << 16).wrapping_add(number.into())),
                limit: limit.map(|limit| share(limit, load.writers, number)),
                counters: Arc::clone(&counters),
            };
            tasks.spawn(task.work(stopped.clone()));
        }
        Self { counters, stop, tasks }
    }

    /// The progress so far.
    pub fn written(&self) -> Written {
        self.counters.written()
    }

    /// When the writers sent COMMIT for each event that was committed since the last call, by message id.
    pub fn take_commit_times(&self) -> HashMap<String, Instant> {
        std::mem::take(&mut self.counters.commit_times.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits until `more` additional events have been committed.
    pub async fn wait_events(&self, more: u64, limit: Duration) -> Result<()> {
        let goal = self.written().events + more;
        eventually(&format!("{more} more events"), limit, async || {
            Ok((self.written().events >= goal).then_some(()))
        })
        .await
    }

    /// Stops the writers after their current transactions. Returns any error other than a lost connection or
    /// a deadlock.
    pub async fn stop(&mut self) -> Result<Written> {
        self.stop.send_replace(true);
        self.join().await
    }

    async fn join(&mut self) -> Result<Written> {
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("run a writer")??;
        }
        Ok(self.written())
    }
}

/// Runs a fixed number of transactions, including those that roll back.
pub async fn write(url: &str, load: &Load, transactions: u64) -> Result<Written> {
    let mut writer = Writer::spawn(url, load, Some(transactions));
    let written = writer.join().await?;
    let done = written.transactions + written.rolled_back + written.broken;
    ensure!(done == transactions, "write {transactions} transactions: only {done}");
    Ok(written)
}

/// The part of `total` that is assigned to worker `number`.
fn share(total: u64, workers: u32, number: u32) -> u64 {
    let (workers, number) = (u64::from(workers), u64::from(number));
    total / workers + u64::from(number < total % workers)
}

/// One connection's write loop.
struct WriteLoop {
    url: String,
    load: Load,
    random: fastrand::Rng,
    limit: Option<u64>,
    counters: Arc<Counters>,
}

impl WriteLoop {
    async fn work(mut self, stopped: watch::Receiver<bool>) -> Result<()> {
        let mut connection =
            Connection::connect(&self.url, &self.load.outbox).await.context("start a writer")?;
        let mut ticker = self.load.transactions_per_second.map(|rate| {
            let mut ticker = interval(Duration::from_secs_f64(f64::from(self.load.writers) / rate));
            // Do not catch up with a burst after an outage.
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticker
        });
        let mut done = 0;
        while !*stopped.borrow() && self.limit.is_none_or(|limit| done < limit) {
            if let Some(ticker) = &mut ticker {
                ticker.tick().await;
            }
            let plan = Plan::generate(&self.load, &mut self.random);
            let outcome = connection.execute(&plan).await?;
            let is_lost = matches!(outcome, Outcome::Lost);
            self.counters.record(outcome);
            done += 1;
            if is_lost {
                let Some(fresh) = self.reconnect(&stopped).await else { break };
                connection = fresh;
            }
        }
        Ok(())
    }

    async fn reconnect(&self, stopped: &watch::Receiver<bool>) -> Option<Connection> {
        while !*stopped.borrow() {
            if let Ok(connection) = Connection::connect(&self.url, &self.load.outbox).await {
                return Some(connection);
            }
            sleep(PAUSE).await;
        }
        None
    }
}

impl Counters {
    fn record(&self, outcome: Outcome) {
        let counter = match outcome {
            Outcome::Committed { message_ids, at } => {
                self.events.fetch_add(message_ids.len() as u64, Ordering::Relaxed);
                let mut times = self.commit_times.lock().unwrap_or_else(PoisonError::into_inner);
                times.extend(message_ids.into_iter().map(|id| (id, at)));
                &self.transactions
            }
            Outcome::RolledBack => &self.rolled_back,
            Outcome::Deadlock | Outcome::Lost => &self.broken,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    fn written(&self) -> Written {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Written {
            transactions: read(&self.transactions),
            events: read(&self.events),
            rolled_back: read(&self.rolled_back),
            broken: read(&self.broken),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up() {
        for (total, workers) in [(10, 3), (0, 4), (3, 4), (1000, 1)] {
            assert_eq!((0..workers).map(|number| share(total, workers, number)).sum::<u64>(), total);
        }
    }
}
