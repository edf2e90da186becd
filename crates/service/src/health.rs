//! The relay's health, published by the main loop and read by the HTTP handlers.
//!
//! Every iteration of the main loop records a heartbeat, so readers can detect that it hangs.

mod anonymous;
pub(crate) mod history;
mod limiting;
mod paused;
mod rate;
pub mod sample;
mod source;
mod unacknowledged;
mod undelivered;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use postrider_lookup::running_relay::Unacknowledged;
use postrider_lookup::watch::Reading;
use postrider_postgres::Inspection;
use postrider_postgres::marking::Unmarked;
use postrider_postgres::preflight::tables;
use postrider_relay::{Lsn, NotReadyReason, Snapshot};
use tokio::sync::watch;

use self::history::{History, Point};
use self::rate::Rate;
use crate::events::Events;

pub use crate::health::anonymous::NAMES_HIDDEN;
pub use crate::health::limiting::LimitingAggregate;
pub use crate::health::paused::Paused;
pub use crate::health::source::{Pending, Source};
pub(crate) use crate::health::unacknowledged::unacknowledged;
pub use crate::health::undelivered::{DeliveryState, Failing, Undelivered, blames_exchange};
pub(crate) use crate::health::waiting::{Scheduled, Spilled, Waiting};

/// The state of the relay at one moment.
#[derive(Clone, Debug)]
pub struct Health {
    /// Whether events are being delivered, and if not, why.
    pub ready: Result<(), NotReady>,
    /// An explanation of `ready` for operators; empty when the relay is ready.
    pub detail: String,
    /// The state machine's figures, with a lag that includes the source's; `None` before the first update.
    pub relay: Option<Snapshot>,
    /// The slot's figures; `None` before the first check, and on a standby.
    pub slot: Option<SlotFigures>,
}

impl Health {
    /// How long the oldest event has waited that is outstanding or may be unread; `None` while the relay is not streaming.
    pub(crate) fn lag(&self, source: Source) -> Option<Duration> {
        let relay = self.relay.as_ref()?;
        let streams = !matches!(self.ready, Err(NotReady::Starting | NotReady::Standby | NotReady::Postgres));
        // Pending events count even if they cannot be read yet.
        let pending = source.pending().map(Pending::oldest);
        let is_known = streams || relay.oldest.is_some() || pending.is_some();
        is_known.then(|| relay.lag.max(pending).unwrap_or_default())
    }

    /// The lag for a gauge, which cannot be unknown. While the relay is not streaming, this is an upper bound.
    pub(crate) fn lag_or_bound(&self, source: Source) -> Duration {
        self.lag(source).or_else(|| self.relay.as_ref()?.lag).unwrap_or_default()
    }

    /// The slot's figures, unless the relay polls and therefore has no replication slot.
    pub(crate) fn wal(&self, source: Source) -> Option<&SlotFigures> {
        self.slot.as_ref().filter(|_| source == Source::Wal)
    }
}

/// Why the relay is not ready, as reported by `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotReady {
    /// The first connection attempts have not finished.
    Starting,
    /// Another relay has the slot or the polling lease.
    Standby,
    /// PostgreSQL is unreachable or cannot stream the slot, or a recovery is running.
    Postgres,
    /// No connection to the broker.
    Broker,
    /// The broker has blocked publishing (`connection.blocked`).
    Blocked,
    /// An undeliverable event is waiting because quarantining is paused.
    Held,
    /// An event has been outstanding, or the stream has not advanced, for `http.stalled_after_ms`.
    Stalled,
    /// Reading has paused because waiting events fill an in-flight limit.
    Saturated,
    /// The relay is shutting down.
    Draining,
}

/// The slot's row in `pg_replication_slots`, and the server's WAL position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotFigures {
    /// `pg_current_wal_lsn()`.
    pub(crate) wal_lsn: Lsn,
    /// The position that the relay has acknowledged.
    pub(crate) confirmed_flush_lsn: Option<Lsn>,
    /// The oldest WAL that the server retains for this slot.
    pub(crate) restart_lsn: Option<Lsn>,
    /// WAL that can still be written before the slot is invalidated; `None` without `max_slot_wal_keep_size`.
    pub(crate) safe_bytes: Option<i64>,
    /// The number of open gaps.
    pub(crate) gaps: u64,
    /// The tables that `init` has added and that the relay does not read.
    pub(crate) unread_tables: Vec<String>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    pub(crate) wal_status: Option<String>,
}

impl NotReady {
    /// Every reason.
    pub(crate) const ALL: [NotReady; 9] = [
        NotReady::Starting,
        NotReady::Standby,
        NotReady::Postgres,
        NotReady::Broker,
        NotReady::Blocked,
        NotReady::Held,
        NotReady::Stalled,
        NotReady::Saturated,
        NotReady::Draining,
    ];

    /// The name used in `/readyz` and as a metric label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            NotReady::Starting => "starting",
            NotReady::Standby => "standby",
            NotReady::Postgres => "postgres",
            NotReady::Broker => "broker",
            NotReady::Blocked => "blocked",
            NotReady::Held => "held",
            NotReady::Stalled => "stalled",
            NotReady::Saturated => "saturated",
            NotReady::Draining => "draining",
        }
    }
}

impl From<NotReadyReason> for NotReady {
    fn from(reason: NotReadyReason) -> Self {
        match reason {
            NotReadyReason::Draining => NotReady::Draining,
            NotReadyReason::Broker => NotReady::Broker,
            // The quarantine table is in the same database as the slot.
            NotReadyReason::Quarantine => NotReady::Postgres,
            NotReadyReason::Blocked => NotReady::Blocked,
            NotReadyReason::Held => NotReady::Held,
            NotReadyReason::Stalled => NotReady::Stalled,
            NotReadyReason::Saturated => NotReady::Saturated,
        }
    }
}

impl SlotFigures {
    /// Takes the figures from the result of a check.
    pub fn of(inspection: &Inspection) -> Self {
        let slot = inspection.slot.as_ref();
        Self {
            wal_lsn: inspection.wal_lsn,
            confirmed_flush_lsn: slot.and_then(|slot| slot.confirmed_flush_lsn),
            restart_lsn: slot.and_then(|slot| slot.restart_lsn),
            safe_bytes: slot.and_then(|slot| slot.safe_wal_size),
            gaps: (inspection.gaps().len() + inspection.unrecoverable_gaps().len()) as u64,
            unread_tables: tables::neglected(inspection),
            wal_status: slot.and_then(|slot| slot.wal_status.clone()),
        }
    }

    /// Bytes of WAL between the acknowledged position and the server's current one.
    pub fn lag_bytes(&self) -> Option<u64> {
        self.confirmed_flush_lsn.map(|lsn| self.wal_lsn.0.saturating_sub(lsn.0))
    }

    /// Bytes of WAL that the server retains for this slot.
    pub fn retained_bytes(&self) -> Option<u64> {
        self.restart_lsn.map(|lsn| self.wal_lsn.0.saturating_sub(lsn.0))
    }
}

/// Facts about PostgreSQL and RabbitMQ that change rarely.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    /// The PostgreSQL version; `None` before the first session.
    pub(crate) postgres: Option<String>,
    /// The RabbitMQ version; `None` before the first connection or if the broker reports none.
    pub(crate) rabbitmq: Option<String>,
    /// The events in quarantine by reason; `None` until they were counted.
    pub quarantine: Option<BTreeMap<String, u64>>,
    /// The oldest quarantined event of each of a few causes.
    pub(crate) quarantine_examples: Vec<Undelivered>,
    /// The delivered rows that are not marked yet; `None` unless the relay is active and marks rows.
    pub(crate) unmarked: Option<Unmarked>,
    /// The described consumers; `None` unless the relay is active and has read some.
    pub(crate) consumers: Option<Reading>,
    /// Whether the relay is active, and its last attempt to prune failed or was held back.
    pub(crate) is_pruning_stopped: bool,
}

/// The main loop counts as hung when its last heartbeat is older than this.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// The state that the main loop shares with the HTTP server, the canary and the systemd notifier.
#[derive(Debug)]
pub struct HealthState {
    /// The live stream of event outcomes.
    pub(crate) events: Arc<Events>,
    health: watch::Sender<Health>,
    peers: Mutex<Peers>,
    source: Mutex<Source>,
    limiting_aggregate: Mutex<Option<LimitingAggregate>>,
    paused: Mutex<Option<Paused>>,
    stuck: Mutex<Vec<Undelivered>>,
    unacknowledged: Mutex<Option<Unacknowledged>>,
    waiting: Mutex<Option<Waiting>>,
    published: Mutex<Rate>,
    history: Mutex<History>,
    started: Instant,
    last_heartbeat: Mutex<Instant>,
    readiness_changed: Mutex<Instant>,
}

impl HealthState {
    /// The initial state is [`NotReady::Starting`].
    #[expect(clippy::new_without_default, reason = "it starts the clock of the uptime")]
    pub fn new() -> Self {
        let ready = Err(NotReady::Starting);
        let health = Health { ready, detail: String::new(), relay: None, slot: None };
        Self {
            events: Arc::default(),
            health: watch::Sender::new(health),
            peers: Mutex::default(),
            source: Mutex::default(),
            limiting_aggregate: Mutex::default(),
            paused: Mutex::default(),
            stuck: Mutex::default(),
            unacknowledged: Mutex::default(),
            waiting: Mutex::default(),
            published: Mutex::default(),
            history: Mutex::default(),
            started: Instant::now(),
            last_heartbeat: Mutex::new(Instant::now()),
            readiness_changed: Mutex::new(Instant::now()),
        }
    }

    /// Replaces the current health and records a heartbeat.
    pub fn publish(&self, health: Health) {
        self.heartbeat();
        if let Some(relay) = &health.relay {
            let (uptime, published) = (self.uptime(), relay.counters.published);
            self.published.lock().count(uptime, published);
            self.history.lock().record(uptime, published, health.lag(self.source()));
        }
        let ready = health.ready;
        if self.health.send_replace(health).ready != ready {
            *self.readiness_changed.lock() = Instant::now();
        }
    }

    /// Records that the main loop is still running.
    pub(crate) fn heartbeat(&self) {
        *self.last_heartbeat.lock() = Instant::now();
    }

    /// The current health. Drop the reference quickly, because it blocks [`Self::publish`].
    pub fn read(&self) -> watch::Ref<'_, Health> {
        self.health.borrow()
    }

    /// Changes what is known about the connections to the servers.
    pub fn update_peers(&self, update: impl FnOnce(&mut Peers)) {
        update(&mut self.peers.lock());
    }

    pub(crate) fn peers(&self) -> Peers {
        self.peers.lock().clone()
    }

    /// Records the current source and, for polling, its backlog.
    pub fn set_source(&self, source: Source) {
        *self.source.lock() = source;
    }

    pub(crate) fn source(&self) -> Source {
        *self.source.lock()
    }

    /// Records the aggregate that limits the throughput, if one does.
    pub fn set_limiting_aggregate(&self, aggregate: Option<LimitingAggregate>) {
        *self.limiting_aggregate.lock() = aggregate;
    }

    pub(crate) fn limiting_aggregate(&self) -> Option<LimitingAggregate> {
        self.limiting_aggregate.lock().clone()
    }

    /// Records why reading has paused, or that it has not.
    pub fn set_paused(&self, paused: Option<Paused>) {
        *self.paused.lock() = paused;
    }

    /// What keeps the relay from reading, if an aggregate or a route does.
    pub(crate) fn paused(&self) -> Option<Paused> {
        self.paused.lock().clone()
    }

    pub(crate) fn set_stuck(&self, events: Vec<Undelivered>) {
        *self.stuck.lock() = events;
    }

    /// The events that keep failing, oldest first.
    pub(crate) fn stuck(&self) -> Vec<Undelivered> {
        self.stuck.lock().clone()
    }

    /// Records the events that are read but not acknowledged.
    pub fn set_unacknowledged(&self, events: Option<Unacknowledged>) {
        *self.unacknowledged.lock() = events;
    }

    pub(crate) fn unacknowledged(&self) -> Option<Unacknowledged> {
        self.unacknowledged.lock().clone()
    }

    /// Records the totals of the spilled and scheduled events.
    pub fn set_waiting(&self, waiting: Option<Waiting>) {
        *self.waiting.lock() = waiting;
    }

    /// The spilled and scheduled events; `None` unless this relay is active and has counted them.
    pub(crate) fn waiting(&self) -> Option<Waiting> {
        *self.waiting.lock()
    }

    /// Throughput and lag over the last minutes, oldest first.
    pub(crate) fn history(&self) -> Vec<Point> {
        self.history.lock().points.iter().copied().collect()
    }

    /// Events published per second, averaged over the last ten seconds.
    pub(crate) fn published_per_second(&self) -> f64 {
        self.published.lock().per_second()
    }

    /// Returns a receiver that is notified by every [`Self::publish`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }

    /// Whether the main loop has recorded a heartbeat recently.
    pub(crate) fn is_alive(&self) -> bool {
        self.last_heartbeat.lock().elapsed() < HUNG_AFTER
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Time since readiness, or the reason for not being ready, last changed.
    pub(crate) fn since(&self) -> Duration {
        self.readiness_changed.lock().elapsed()
    }
}
