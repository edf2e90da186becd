//! Finds out when a received transaction has become visible to other sessions.
//!
//! A task takes snapshots until one shows the transaction as finished. It has its own connection, because the relay's
//! other connections write and can therefore be waiting for the same standby.

use std::convert::Infallible;
use std::time::Duration;

use postrider_relay::Lsn;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::Statement;
use tokio_postgres::types::PgLsn;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::server::Server;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::source::wal::decode::OpenTransaction;

const WHAT: &str = "check which commits are visible";
const SNAPSHOT: &str = include_str!("snapshot.sql");
/// The comment tells a check's connection from the watcher's in `pg_stat_activity`.
const SNAPSHOT_OF_CHECK: &str = concat!("-- For a check of the slot.\n", include_str!("snapshot.sql"));

/// The interval between snapshots is the time that the transaction has waited, divided by this number.
const INTERVAL_DIVISOR: u32 = 64;
/// Tokio rounds a deadline up to the next millisecond, so this allows one snapshot per millisecond.
const MIN_INTERVAL: Duration = Duration::from_micros(1);
/// Limits the delay after a standby has returned.
const MAX_INTERVAL: Duration = Duration::from_millis(100);
/// An unused connection is tested this often, so that a broken one is usually replaced before an event needs it.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between connection attempts.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Watches the commits of one server. Dropping it closes its connection.
pub(super) struct CommitWatcher {
    awaited: watch::Sender<Option<Awaited>>,
    state: watch::Receiver<State>,
    _task: JoinSet<Infallible>,
}

#[derive(Clone, Copy)]
struct Awaited {
    transaction: OpenTransaction,
    since: Instant,
}

#[derive(Default)]
struct State {
    snapshot: Snapshot,
    /// Since when no snapshot could be taken, and the latest error.
    failure: Option<(Instant, Error)>,
}

impl CommitWatcher {
    /// Starts to watch the server that `admin` is connected to.
    pub(super) fn spawn(admin: &Admin) -> Self {
        let (awaited, requests) = watch::channel(None);
        let (results, state) = watch::channel(State::default());
        let started = admin.0.primary.as_ref().map(|primary| primary.started.clone());
        let mut task = JoinSet::new();
        task.spawn(
            Sampler { server: admin.pinned_server(), started, awaited: requests, state: results }.run(),
        );
        Self { awaited, state, _task: task }
    }

    /// Whether the latest snapshot shows `transaction`. One snapshot answers this for a whole backlog.
    pub(super) fn is_visible(&self, transaction: OpenTransaction) -> bool {
        self.state.borrow().snapshot.shows(transaction)
    }

    /// Waits until a snapshot shows `transaction`. Cancel safe.
    ///
    /// Errors do not end the wait, because the session's checks decide whether the server is gone.
    pub(super) async fn wait_until_visible(&mut self, transaction: OpenTransaction) {
        if self.awaited.borrow().is_none_or(|awaited| awaited.transaction != transaction) {
            self.awaited.send_replace(Some(Awaited { transaction, since: Instant::now() }));
        }
        self.state.wait_for(|state| state.snapshot.shows(transaction)).await.expect("the task never ends");
        self.awaited.send_replace(None);
    }

    /// Describes a wait or a failure that has lasted longer than `limit`.
    pub(super) fn describe_stall(&self, limit: Duration) -> Option<String> {
        let (awaited, state) = (*self.awaited.borrow(), self.state.borrow());
        if let Some((_, error)) = state.failure.as_ref().filter(|(since, _)| since.elapsed() > limit) {
            return Some(describe_failure(error));
        }
        let Awaited { transaction, since } = awaited?;
        (since.elapsed() > limit && !state.snapshot.shows(transaction)).then(|| {
            format!(
                "the commit of transaction {} has waited for a synchronous standby for {} s, and later events wait \
                 behind it; check the standbys in pg_stat_replication",
                transaction.xid,
                since.elapsed().as_secs()
            )
        })
    }
}

fn describe_failure(error: &Error) -> String {
    format!("new events wait until the relay can {WHAT}, which needs one more connection: {error}")
}

/// The task that takes the snapshots.
struct Sampler {
    server: Server,
    /// When the walsender's server was started.
    started: Option<String>,
    awaited: watch::Receiver<Option<Awaited>>,
    state: watch::Sender<State>,
}

impl Sampler {
    async fn run(mut self) -> Infallible {
        let mut logged_since = None;
        loop {
            let attempted_at = Instant::now();
            let Err(error) = Box::pin(self.connect_and_sample()).await;
            let failing_since = self.state.borrow().failure.as_ref().map(|(since, _)| *since);
            // A lost connection is worth a warning only if it cannot be replaced.
            if failing_since.is_some() && failing_since != logged_since {
                tracing::warn!("{}", describe_failure(&error));
                logged_since = failing_since;
            }
            self.state.send_modify(|state| {
                state.failure = Some((failing_since.unwrap_or_else(Instant::now), error));
            });
            sleep_until(attempted_at + RECONNECT_INTERVAL).await;
        }
    }

    async fn connect_and_sample(&mut self) -> Result<Infallible, Error> {
        let admin = Admin::connect(&self.server).await?;
        // A pooler does not keep prepared statements.
        let prepared = if admin.0.client.pooled {
            None
        } else {
            let prepare = admin.0.client.raw.prepare(SNAPSHOT);
            Some(admin.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, prepare).await?)
        };
        loop {
            let taken_at = Instant::now();
            let snapshot = Snapshot::take(&admin, prepared.as_ref(), self.started.as_deref()).await?;
            self.state.send_replace(State { snapshot: snapshot.clone(), failure: None });
            if let Ok(Some(Awaited { since, .. })) = timeout(IDLE_INTERVAL, self.next_hidden(&snapshot)).await
            {
                sleep_until(
                    taken_at + (since.elapsed() / INTERVAL_DIVISOR).clamp(MIN_INTERVAL, MAX_INTERVAL),
                )
                .await;
            }
        }
    }

    /// Waits until the stream needs a transaction that `snapshot` does not show.
    async fn next_hidden(&mut self, snapshot: &Snapshot) -> Option<Awaited> {
        let is_hidden = |awaited: Awaited| !snapshot.shows(awaited.transaction);
        *self.awaited.wait_for(|awaited| awaited.is_some_and(is_hidden)).await.ok()?
    }
}

/// The transactions that had finished at one moment, by their 32-bit ids. The default value shows none.
#[derive(Clone, Default)]
pub(super) struct Snapshot {
    /// The end of the WAL at that moment.
    wal_end: Lsn,
    /// No transaction with this or a later id had finished.
    xmax: u32,
    /// The earlier transactions that were running or prepared. Like the stream, it has only top-level ids.
    running: Vec<u32>,
}

impl Snapshot {
    /// Takes a snapshot on a connection that keeps its prepared statements.
    pub(super) async fn current(admin: &Admin) -> Result<Self, Error> {
        Self::take(admin, Some(&admin.prepared(WHAT, SNAPSHOT_OF_CHECK).await?), None).await
    }

    async fn take(admin: &Admin, prepared: Option<&Statement>, started: Option<&str>) -> Result<Self, Error> {
        let row = match prepared {
            Some(statement) => {
                let query = admin.0.client.raw.query_one(statement, &[]);
                Some(admin.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, query).await?)
            }
            None => admin.query(WHAT, Operation::Relay, SNAPSHOT, &[]).await?.pop(),
        };
        // A pooler can move a connection to another server, where the id of a lost commit would look finished.
        let row = row.filter(|row| started.is_none_or(|started| started == row.get::<_, &str>("started")));
        let row = row.ok_or_else(|| {
            Error::Outage(
                format!("{} is no longer the server that the slot is streamed from", admin.endpoint()).into(),
            )
        })?;
        Ok(Self {
            wal_end: Lsn(row.get::<_, PgLsn>("wal_end").into()),
            xmax: row.get("xmax"),
            running: row.get("running"),
        })
    }

    /// Ids wrap around, so two of them can be compared only if they are less than 2^31 apart. That holds for a commit
    /// before `wal_end`, however old it is: the slot's `catalog_xmin` keeps the server from assigning ids that far ahead.
    pub(super) fn shows(&self, OpenTransaction { commit_lsn, xid }: OpenTransaction) -> bool {
        commit_lsn < self.wal_end
            && xid.wrapping_sub(self.xmax).cast_signed() < 0
            && !self.running.contains(&xid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_finished_transactions_are_shown_on_both_sides_of_a_wraparound() {
        for xmax in [10_u32, 1000, 1 << 31, u32::MAX - 10] {
            let xid = |offset: i32| xmax.wrapping_add_signed(offset);
            let snapshot = Snapshot { wal_end: Lsn(9), xmax, running: vec![xid(-500), xid(-2)] };
            let shows = |offset| snapshot.shows(OpenTransaction { commit_lsn: Lsn(8), xid: xid(offset) });
            assert_eq!([-2_100_000_000, -501, -499, -1].map(shows), [true; 4], "{xmax}");
            assert_eq!([-500, -2, 0, 1, 500].map(shows), [false; 5], "{xmax}");
        }
    }

    #[test]
    fn a_snapshot_does_not_show_a_later_commit_that_reuses_an_id() {
        let transaction = OpenTransaction { commit_lsn: Lsn(9), xid: u32::MAX };
        assert!(!Snapshot { wal_end: Lsn(9), xmax: 1000, running: Vec::new() }.shows(transaction));
        assert!(!Snapshot::default().shows(transaction));
    }
}
