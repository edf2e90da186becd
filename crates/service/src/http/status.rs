//! The JSON document served at `/status` and read by `postrider status`.

use postrider_lookup::running_relay::Unacknowledged;
use postrider_lookup::watch::Reading;
use std::collections::BTreeMap;

use postrider_postgres::marking::Unmarked;
use postrider_relay::{Broker, Lsn, Reason};
use serde::{Deserialize, Serialize};

use crate::health::{
    Failing, HealthState, LimitingAggregate, Paused, Pending, Scheduled, SlotFigures, Spilled,
};

/// The top-level object. Its keys are part of the manual.
#[derive(Debug, Serialize, Deserialize)]
pub struct Status {
    /// Postrider's version.
    pub version: String,
    /// The relay's name, `postgres.slot`.
    pub slot: String,
    /// Whether the relay leaves out aggregates and ids, because anybody on the network can ask it.
    #[serde(default)]
    pub anonymous: bool,
    /// `wal` or `polling`. Releases without polling omit it.
    pub source: Option<String>,
    /// The backlog of the polling source; null with the WAL source, or if it is unknown.
    pub(crate) pending: Option<Pending>,
    /// Whether events are being delivered.
    pub ready: bool,
    /// The reason from `/readyz` if the relay is not ready.
    pub reason: Option<String>,
    /// An explanation of `reason`; empty when the relay is ready.
    pub detail: String,
    /// Seconds since `ready` or `reason` last changed.
    pub since_s: u64,
    /// Seconds since the process started.
    pub uptime_s: u64,
    /// `down`, `blocked` or `ready`.
    pub broker: Option<String>,
    /// Null before the first session.
    pub outstanding: Option<Outstanding>,
    /// Null before the first session.
    pub(crate) quarantine: Option<Quarantined>,
    /// Null unless one aggregate limits throughput.
    pub limiting_aggregate: Option<LimitingAggregate>,
    /// Null unless an aggregate or a route has filled the buffer.
    pub paused: Option<Paused>,
    /// The oldest event of each of a few routes that keep failing.
    #[serde(default)]
    pub failing: Vec<Failing>,
    /// Null unless a few events have been outstanding for a while.
    pub unacknowledged: Option<Unacknowledged>,
    /// Null unless the relay is active.
    pub spilled: Option<Spilled>,
    /// Null unless the relay is active.
    pub scheduled: Option<Scheduled>,
    /// Null unless the relay is active and marks rows.
    pub unmarked: Option<Unmarked>,
    /// Null unless the relay is active and has read its described consumers.
    pub consumers: Option<Reading>,
    /// Whether the relay is active, and its last attempt to prune failed or was held back.
    #[serde(default)]
    pub pruning_stopped: bool,
    pub(crate) lsn: Positions,
    pub(crate) slot_bytes: Distances,
    /// Seconds that the oldest event has waited, in the relay or before it. It is 0 if the relay has caught up, and null while
    /// the relay is not streaming.
    pub lag_s: Option<f64>,
    /// The number of open gaps, or null before the first check.
    pub(crate) gaps: Option<u64>,
    /// The counts of events, by their state.
    pub events: Events,
    #[serde(default)]
    pub(crate) versions: Versions,
}

/// Server versions; null until known.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Versions {
    pub(crate) postgres: Option<String>,
    pub(crate) rabbitmq: Option<String>,
}

/// Events that were read but are neither confirmed nor quarantined yet.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Outstanding {
    /// Events in memory.
    pub events: usize,
    /// The total size of those events.
    pub bytes: usize,
    /// The number of aggregates that they belong to.
    pub(crate) aggregates: usize,
    /// Events that wait because quarantining is paused.
    pub held: usize,
    /// Memory used by events and the quarantine index.
    #[serde(default)]
    pub(crate) memory_bytes: usize,
    /// Failing routes, which are probed with one event at a time.
    #[serde(default)]
    pub(crate) bad_routes: usize,
    /// Published windows that await confirms.
    pub(crate) windows: usize,
    /// The age of the oldest outstanding event, in seconds; null without any.
    pub oldest_s: Option<f64>,
    /// Events confirmed and not yet reported to Postgres.
    pub(crate) unreported: u64,
}

/// The contents of the quarantine.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Quarantined {
    /// Events that are parked or being sent.
    pub(crate) events: u64,
    /// Aggregates whose new events are quarantined too.
    pub(crate) aggregates: usize,
    /// Events by reason, refreshed periodically; null before the first count.
    pub(crate) reasons: Option<BTreeMap<String, u64>>,
}

/// WAL positions in PostgreSQL's notation; null if unknown.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Positions {
    /// Every event before this position is confirmed or quarantined.
    pub(crate) reached: Option<String>,
    /// The position last acknowledged to PostgreSQL.
    pub(crate) reported: Option<String>,
    /// The slot's `confirmed_flush_lsn`.
    pub(crate) confirmed_flush: Option<String>,
    /// The slot's `restart_lsn`.
    pub(crate) restart: Option<String>,
    /// The server's current WAL position.
    pub(crate) server: Option<String>,
}

/// Amounts of WAL in bytes; null if unknown.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Distances {
    /// From `confirmed_flush` to `server`.
    pub(crate) lag: Option<u64>,
    /// From `restart` to `server`.
    pub(crate) retained: Option<u64>,
    /// WAL that can still be written before the slot is invalidated; null if there is no limit.
    pub(crate) safe: Option<i64>,
}

/// Counts since the start of the process.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Events {
    /// Confirmed and routed.
    pub published: u64,
    /// The rate of `published` over the last ten seconds.
    #[serde(default)]
    pub published_per_s: f64,
    /// Failed publish attempts, by reason.
    pub retried: BTreeMap<String, u64>,
    /// Held, by reason.
    pub(crate) held: BTreeMap<String, u64>,
    /// Quarantined, by reason.
    #[serde(default)]
    pub(crate) quarantined: BTreeMap<String, u64>,
    /// Returned by the broker and given up because of `quarantine.unrouted` or `rabbitmq.optional_keys`.
    #[serde(default)]
    pub(crate) unrouted: u64,
    /// Replication messages that were not events, by operation.
    pub(crate) ignored: BTreeMap<String, u64>,
}

impl Status {
    /// Describes the current state of the relay that reads `slot`.
    pub fn new(slot: &str, health_state: &HealthState) -> Self {
        let health = health_state.read();
        let peers = health_state.peers();
        let text = |lsn: Lsn| lsn.to_string();
        let relay = health.relay.as_ref();
        let source = health_state.source();
        let figures = health.wal(source);
        let waiting = health_state.waiting();
        let outstanding = relay.map(|relay| Outstanding {
            events: relay.in_flight_events,
            bytes: relay.in_flight_bytes,
            aggregates: relay.aggregates,
            held: relay.held_events,
            memory_bytes: relay.memory_bytes,
            bad_routes: relay.bad_routes,
            windows: relay.windows,
            oldest_s: relay.oldest.map(|age| age.as_secs_f64()),
            unreported: relay.unreported_events,
        });
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            slot: slot.to_owned(),
            anonymous: false,
            source: Some(source.as_str().to_owned()),
            pending: source.pending(),
            ready: health.ready.is_ok(),
            reason: health.ready.err().map(|reason| reason.as_str().to_owned()),
            detail: health.detail.clone(),
            since_s: health_state.since().as_secs(),
            uptime_s: health_state.uptime().as_secs(),
            broker: relay.map(|relay| broker(relay.broker).to_owned()),
            outstanding,
            quarantine: relay.map(|relay| Quarantined {
                events: relay.quarantine_events,
                aggregates: relay.parked_aggregates,
                reasons: peers.quarantine,
            }),
            limiting_aggregate: health_state.limiting_aggregate(),
            paused: health_state.paused(),
            failing: health_state.stuck().into_iter().map(Failing::from).collect(),
            unacknowledged: health_state.unacknowledged(),
            spilled: waiting.map(|waiting| waiting.spilled),
            scheduled: waiting.map(|waiting| waiting.scheduled),
            unmarked: peers.unmarked,
            consumers: peers.consumers,
            pruning_stopped: peers.is_pruning_stopped,
            lsn: Positions {
                reached: relay.and_then(|relay| relay.reached).map(|watermark| text(watermark.lsn())),
                reported: relay.and_then(|relay| relay.reported).map(|watermark| text(watermark.lsn())),
                confirmed_flush: figures.and_then(|slot| slot.confirmed_flush_lsn).map(text),
                restart: figures.and_then(|slot| slot.restart_lsn).map(text),
                server: figures.map(|slot| text(slot.wal_lsn)),
            },
            slot_bytes: Distances {
                lag: figures.and_then(SlotFigures::lag_bytes),
                retained: figures.and_then(SlotFigures::retained_bytes),
                safe: figures.and_then(|slot| slot.safe_bytes),
            },
            gaps: health.slot.as_ref().map(|slot| slot.gaps),
            lag_s: health.lag(source).map(|lag| lag.as_secs_f64()),
            versions: Versions { postgres: peers.postgres, rabbitmq: peers.rabbitmq },
            events: relay.map_or_else(Events::default, |relay| Events {
                published: relay.counters.published,
                published_per_s: (health_state.published_per_second() * 10.0).round() / 10.0,
                retried: by_name(&relay.counters.retried, Reason::as_str),
                held: by_name(&relay.counters.held, Reason::as_str),
                quarantined: by_name(&relay.counters.quarantined, Reason::as_str),
                unrouted: relay.counters.unrouted,
                ignored: by_name(&relay.counters.ignored, |op| op),
            }),
        }
    }
}

fn broker(broker: Broker) -> &'static str {
    match broker {
        Broker::Down => "down",
        Broker::Blocked => "blocked",
        Broker::Ready(_) => "ready",
    }
}

fn by_name<K: Copy>(counts: &BTreeMap<K, u64>, name: fn(K) -> &'static str) -> BTreeMap<String, u64> {
    counts.iter().map(|(key, count)| (name(*key).to_owned(), *count)).collect()
}
