//! A consumer loop that applies each message of a queue to a database once.
//!
//! Each message is claimed, handled and committed in one transaction. Messages of one aggregate
//! (`aggregate_type`, `aggregate_id`) are handled in delivery order, and different aggregates concurrently. A
//! message that fails is *deferred*: it is stored in the database and retried from there, and later messages of its
//! aggregate stay behind it.
//!
//! A message is acknowledged only after its transaction has committed, or it is stored.

// Each folder imports only those above it, and the shared types in this one. A type has all its methods in one folder,
// and receives the other parts that it needs from `assembly`.
//
// | folder | contents |
// | --- | --- |
// | `telemetry` | The status and the metrics |
// | `database` | The drivers and their connections |
// | `deadlines` | Loans and transactions, whose waits have deadlines |
// | `handling` | Attempts, the policy, the scheduler and the stores |
// | `broker` | The intake and its sessions |
mod assembly;
mod broker;
pub(crate) mod database;
mod deadlines;
#[cfg(test)]
mod decisions;
mod errors;
mod event;
mod handle;
mod handle_error;
mod handling;
mod outcome;
mod route;
mod stop;
mod telemetry;
#[cfg(test)]
mod url_tests;
mod urls;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

pub use broker::url::connect_broker;
pub use database::connect::{Connect, Database};
#[cfg(feature = "sqlx")]
pub use database::driver::sqlx::HandleSqlx;
pub use errors::BoxError;
pub use event::Event;
pub use handle::Handle;
pub use handle_error::HandleError;
pub use handling::backoff::Retry;
pub use outcome::Outcome;
pub use telemetry::counters::{ConsumerMetrics, Counts};
pub use telemetry::status::{Health, NotReady, Status};
pub use urls::Urls;

use crate::inbox::Inbox;
use assembly::{Builder, Loops};
use broker::partitions::Partitions;
use broker::queue::ConnectBroker;
use database::driver::Driver;
use database::driver::postgres::PostgresDriver;
use errors::Panic;
use handling::scheduler::Batches;
use stop::Stop;

/// The timeout for a single request to the broker or the database.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The cap on configured durations. A longer one could overflow an `Instant`.
const LONGEST: Duration = Duration::from_hours(10 * 365 * 24);

/// The server's timeouts have 31 bits for their milliseconds, which is not quite 25 days.
const LONGEST_CALL: Duration = Duration::from_hours(24 * 24);

/// A shorter `database_timeout` would pass before the server gives up a wait for a lock.
const SHORTEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Reaching the hold limit causes a reconnect, so a shorter limit would be a busy loop.
const SHORTEST_HOLD: Duration = Duration::from_secs(1);

/// Consumer settings. A `prefetch` or `workers` of 0 is treated as 1, and `Duration::MAX` selects the longest limit.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The queue to consume, which must exist. With [`Consumer::partitions`], it is the name that they share.
    pub queue: String,
    /// The maximum number of unacknowledged messages, including those waiting for a retry. Default: 64.
    pub prefetch: u16,
    /// The number of messages handled concurrently, each on its own database connection. As many deferred messages can
    /// be retried beside them. With one worker, a retry runs beside no other call. Default: 8.
    pub workers: usize,
    /// With one worker, the number of attempts at a message without an aggregate before it is deferred. The next such
    /// message waits meanwhile. Default: 8.
    pub attempts: u32,
    /// The backoff between those attempts, and during an outage. Default: [`Retry::default`].
    pub retry: Retry,
    /// Whether to handle a message only after all lower `aggregate_seq` numbers of its aggregate. Messages
    /// without an aggregate or a number are not checked. Default: false.
    pub check_sequence: bool,
    /// How long the handler may take for one message, also in a batch. A longer call is cancelled and rolled back, and
    /// counts as a failure. PostgreSQL ends the session of a process that is silent for 2 s longer, which releases its
    /// locks. A commit is never cancelled. Maximum: 24 days. Default: 60 s.
    pub handle_limit: Duration,
    /// How long a message may wait unacknowledged. The consumer then finishes running handlers and
    /// reconnects, which requeues all waiting messages. Keep the sum of this and `handle_limit` below the
    /// broker's `consumer_timeout` (30 minutes), which applies at least to a `prefetch` of 1.
    /// Minimum: 1 s. Default: 15 minutes.
    pub hold_limit: Duration,
    /// How long shutdown waits for running handlers, and then for the broker connection to close. Default: 10
    /// s.
    pub drain_limit: Duration,
}

impl Settings {
    /// Returns the default settings for `queue`.
    pub fn new(queue: impl Into<String>) -> Self {
        Self {
            queue: queue.into(),
            prefetch: 64,
            workers: 8,
            attempts: 8,
            retry: Retry::default(),
            check_sequence: false,
            handle_limit: Duration::from_secs(60),
            hold_limit: Duration::from_mins(15),
            drain_limit: Duration::from_secs(10),
        }
    }

    /// Whether the handler must never run beside itself.
    fn is_serial(&self) -> bool {
        self.workers == 1
    }

    /// Clamps values that would stall the consumer, cause a busy loop or overflow a clock.
    fn clamped(self) -> Self {
        let bounded = |time: Duration| time.min(LONGEST);
        Self {
            prefetch: self.prefetch.max(1),
            workers: self.workers.max(1),
            retry: Retry { first: bounded(self.retry.first), max: bounded(self.retry.max), ..self.retry },
            handle_limit: self.handle_limit.min(LONGEST_CALL),
            hold_limit: bounded(self.hold_limit).max(SHORTEST_HOLD),
            drain_limit: bounded(self.drain_limit),
            ..self
        }
    }
}

/// A queue consumer. Call [`run`](Self::run) to start it.
///
#[cfg_attr(feature = "all-tests", doc = "```")]
#[cfg_attr(not(feature = "all-tests"), doc = "```no_run")]
/// use postrider_inbox::Inbox;
/// use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Settings, Urls};
/// use tokio_postgres::Transaction;
///
/// struct Report;
///
/// impl Handle for Report {
///     async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
///         if event.event_type != "placed" {
///             return Err(HandleError::poison("a type that is not known here"));
///         }
///         transaction.execute("update report set counter = counter + 1 where id = 'daily'", &[]).await?;
///         Ok(())
///     }
/// }
///
/// /// Consumes until `stop` completes, for example on `tokio::signal::ctrl_c()`.
/// async fn consume(urls: Urls, stop: impl Future<Output = ()>) {
///     Consumer::new(Settings::new("reports"), Inbox::new("report-worker"), urls, Report).run(stop).await;
/// }
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// #     use testenv::consumer::{Message, Properties, Queue, QueueKind, publish};
/// #     let mut scope = testenv::Scope::shared("doc loop").await?;
/// #     scope.take_vhost().await?;
/// #     let sql = scope.connect().await?;
/// #     sql.batch_execute(postrider_inbox::INBOX_SQL).await?;
/// #     sql.batch_execute("create table report as select 'daily' as id, 6::bigint as counter").await?;
/// #     let urls = Urls { broker: scope.amqp_url(), database: scope.admin_url() };
/// #     let queue = Queue::declare(&urls.broker, "reports", QueueKind::Quorum, &[]).await?;
/// #     let [id, kind] = ["E-42", "placed"].map(|text| Some(text.to_owned()));
/// #     let properties = Properties { message_id: id, message_type: kind, ..Properties::default() };
/// #     let message = Message { properties, ..Message::default() };
/// #     publish(&urls.broker, "", "reports", vec![message.clone(), message]).await?;
/// #     let limit = std::time::Duration::from_secs(60);
/// #     let handled = testenv::eventually("the queue to be empty", limit, async || {
/// #         let counter: i64 = sql.query_one("select counter from report", &[]).await?.get(0);
/// #         Ok((counter > 6 && queue.depth().await? == 0).then_some(()))
/// #     });
/// #     consume(urls, async { handled.await.expect("handle it") }).await;
/// #     assert_eq!(queue.left().await?, 0);
/// #     assert_eq!(sql.query_one("select counter from report", &[]).await?.get::<_, i64>(0), 7);
/// #     Ok(())
/// # }
/// ```
pub struct Consumer<C, H>(Box<Builder>, PhantomData<Arc<(C, H)>>);

impl<C: Connect, H: Handle> Consumer<C, H> {
    /// Creates a consumer. Its metrics, labelled `consumer` and `queue`, are registered with the `metrics`
    /// recorder that is installed at this point.
    pub fn new(settings: Settings, inbox: Inbox, connect: C, handler: H) -> Self {
        let connect = Arc::new(connect);
        let driver = PostgresDriver { connect: Arc::clone(&connect), handler: Arc::new(handler) };
        let connect_broker: ConnectBroker = Box::new(move || {
            let connect = Arc::clone(&connect);
            Box::pin(async move { Panic::catch("Connect::broker", async { connect.broker().await }).await? })
        });
        Self::with_driver(settings, inbox, connect_broker, Box::new(driver))
    }
}

#[cfg(feature = "sqlx")]
impl<H: HandleSqlx> Consumer<sqlx::PgPool, H> {
    /// Like [`new`](Consumer::new), but the handler receives a transaction of sqlx 0.8 from `pool`. `broker` has the form
    /// of [`Urls::broker`].
    ///
    /// The consumer borrows a connection for each attempt, and changes no setting of the pool or of a session. It needs
    /// up to `2 * workers` connections. If a connection goes silent or leads to a standby, the consumer closes it and
    /// the pool's idle ones.
    ///
    /// It returns a connection only if that is outside a transaction, and otherwise closes it. It keeps prepared
    /// statements only on connections where sqlx has already cached one of yours.
    pub fn with_pool(
        settings: Settings,
        inbox: Inbox,
        broker: impl Into<String>,
        pool: sqlx::PgPool,
        handler: H,
    ) -> Self {
        let driver = database::driver::sqlx::adapter::SqlxDriver { pool, handler: Arc::new(handler) };
        Self::with_driver(settings, inbox, connect_by_url(broker.into()), Box::new(driver))
    }
}

#[cfg(feature = "sqlx-0_9")]
impl<H: database::driver::sqlx_0_9::HandleSqlx> Consumer<sqlx_0_9::PgPool, H> {
    /// Like [`new`](Consumer::new), but the handler receives a transaction of sqlx 0.9 from `pool`. `broker` has the form
    /// of [`Urls::broker`].
    ///
    /// The consumer borrows a connection for each attempt, and changes no setting of the pool or of a session. It needs
    /// up to `2 * workers` connections. If a connection goes silent or leads to a standby, the consumer closes it and
    /// the pool's idle ones.
    ///
    /// It returns a connection only if that is outside a transaction, and otherwise closes it. It keeps prepared
    /// statements only on connections where sqlx has already cached one of yours.
    pub fn with_pool_0_9(
        settings: Settings,
        inbox: Inbox,
        broker: impl Into<String>,
        pool: sqlx_0_9::PgPool,
        handler: H,
    ) -> Self {
        let driver = database::driver::sqlx_0_9::adapter::SqlxDriver { pool, handler: Arc::new(handler) };
        Self::with_driver(settings, inbox, connect_by_url(broker.into()), Box::new(driver))
    }
}

#[cfg(any(feature = "sqlx", feature = "sqlx-0_9"))]
fn connect_by_url(urls: String) -> ConnectBroker {
    Box::new(move || {
        let urls = urls.clone();
        Box::pin(async move { broker::url::connect_any(&urls).await })
    })
}

impl<C, H> Consumer<C, H> {
    fn with_driver(
        settings: Settings,
        inbox: Inbox,
        connect_broker: ConnectBroker,
        driver: Box<dyn Driver>,
    ) -> Self {
        Self(Box::new(Builder::new(settings, inbox, connect_broker, driver)), PhantomData)
    }

    /// Lets up to `size` messages share a transaction. A message waits at most `wait` for its batch to fill. With
    /// [`Duration::ZERO`], a batch takes the messages that have already arrived, which is enough during a backlog. Raise
    /// [`Settings::prefetch`] to two batches for each worker, because it also limits a batch.
    ///
    /// A failure or a shutdown rolls the whole batch back, so the handler can be called again for a message on which
    /// it succeeded. Redelivered messages are always handled singly.
    #[must_use]
    pub fn batches(mut self, size: usize, wait: Duration) -> Self {
        self.0.batches = Batches { size: size.max(1), wait: wait.min(LONGEST) };
        self
    }

    /// Sets for how long a failed message is retried. Default: three days.
    ///
    /// A message that fails or is early is stored in the database and then acknowledged. Later messages of its
    /// aggregate are stored behind it, and other aggregates continue. The pauses between its attempts grow from about
    /// a second to a few minutes. After `duration`, a poison error or repeated crashes, it is stopped until an operator
    /// retries or discards it. With a zero duration, the first failure stops it.
    #[must_use]
    pub fn retry_for(mut self, duration: Duration) -> Self {
        self.0.retry_for = duration.min(LONGEST);
        self
    }

    /// Consumes the queues `<queue>.0` to `<queue>.<count - 1>`, which `postrider queue declare --partitions` creates.
    ///
    /// Every replica subscribes to all partitions, and RabbitMQ 4 spreads them over the replicas. They share the
    /// workers and [`Settings::prefetch`], of which each gets at least 4. If another number of partitions was declared,
    /// the consumer reads nothing and is not ready.
    ///
    /// # Panics
    ///
    /// If `count` is 0.
    #[must_use]
    pub fn partitions(mut self, count: u16) -> Self {
        assert!(count > 0, "partitions must be 1 or more: leave the option out for a plain queue");
        self.0.partitions = Some(Partitions::new(count));
        self
    }

    /// Sets how long the database may take to answer the library. The consumer then reports [`NotReady::Database`], and
    /// soon leaves the queue to other consumers. It replaces its connections, and repeats the attempt without counting it.
    /// It keeps waiting for a commit until the server says that the transaction is over.
    ///
    /// This does not limit a handler or its statements, as [`Settings::handle_limit`] does. Minimum: 5 s. Default: 30 s.
    #[must_use]
    pub fn database_timeout(mut self, timeout: Duration) -> Self {
        self.0.connections.waits.deadline = timeout.clamp(SHORTEST_TIMEOUT, LONGEST);
        self
    }

    /// Calls `listener` when a message has been handled, skipped, deferred or stopped, and after each failure that will
    /// be retried. It receives the duration of the attempt from claim to commit, or the message's share of its batch.
    /// Several workers can call it at once, and it must not block.
    #[must_use]
    pub fn on_outcome(
        mut self,
        listener: impl Fn(&Event, Outcome, Duration) + Send + Sync + 'static,
    ) -> Self {
        self.0.decider.reporter.listener = Some(Box::new(listener));
        self
    }

    /// Returns the consumer's counters.
    pub fn metrics(&self) -> Arc<ConsumerMetrics> {
        Arc::clone(&self.0.metrics)
    }

    /// Returns a view of the consumer's status, for the application's readiness probe.
    pub fn health(&self) -> Health {
        self.0.health.clone()
    }

    /// Consumes until `stop` completes, reconnecting after any outage. It then waits up to
    /// [`Settings::drain_limit`] for running handlers and acknowledges their messages. The broker redelivers
    /// the rest.
    ///
    /// Dropping the future cancels the running handlers instead. The broker redelivers their messages in order.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let shutdown = Shutdown { health: self.health(), stop: Stop::new() };
        let Loops { dispatcher, intake } = self.0.build(&shutdown.stop);
        let mut retries = JoinSet::new();
        retries.spawn(dispatcher.run());
        let stop = async {
            stop.await;
            shutdown.begin();
        };
        tokio::join!(stop, intake.run(), retries.join_all());
    }
}

/// Changes the status to stopped and tells the loops to end. It also does so when the future of [`Consumer::run`] is
/// dropped.
struct Shutdown {
    health: Health,
    stop: Stop,
}

impl Shutdown {
    fn begin(&self) {
        self.health.set_stopped();
        self.stop.request();
    }
}

impl Drop for Shutdown {
    fn drop(&mut self) {
        self.begin();
    }
}
