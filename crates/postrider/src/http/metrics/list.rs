//! The name, type, labels and help text of every metric. A test compares the manual with this list.

/// One metric.
#[derive(Debug)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// Its labels besides `slot`.
    pub(crate) labels: &'static [&'static str],
    pub(crate) help: &'static str,
}

/// The Prometheus metric type.
#[derive(Debug)]
pub(crate) enum Kind {
    Counter,
    Gauge,
    Histogram { buckets: &'static [f64] },
}

/// All metrics, in the order of the manual.
pub(crate) const METRICS: &[Metric] = &[
    PUBLISHED,
    RETRIED,
    HELD,
    QUARANTINED,
    UNROUTED,
    IGNORED,
    HEADERS_DROPPED,
    PUBLISH_SECONDS,
    DELIVERY_SECONDS,
    IN_FLIGHT_EVENTS,
    IN_FLIGHT_BYTES,
    OLDEST_UNCONFIRMED_SECONDS,
    UNREPORTED_EVENTS,
    SLOT_LAG_BYTES,
    SLOT_RETAINED_BYTES,
    SLOT_SAFE_BYTES,
    SLOT_WAL_STATUS,
    PENDING_EVENTS,
    OLDEST_PENDING_SECONDS,
    GAPS,
    QUARANTINE_EVENTS,
    CANARY_SECONDS,
    CANARY_AGE_SECONDS,
    READY,
    SESSIONS,
    RECOVERIES,
    INFO,
];

pub(super) const PUBLISHED: Metric =
    counter("postrider_events_published_total", &[], "Events confirmed by the broker and routed to a queue.");
pub(super) const RETRIED: Metric =
    counter("postrider_events_retried_total", &["reason"], "Failed publish attempts that will be retried.");
pub(super) const HELD: Metric = counter(
    "postrider_events_held_total",
    &["reason"],
    "Undeliverable events that waited because quarantining was paused (quarantine.burst_events or scope halt).",
);
pub(super) const QUARANTINED: Metric = counter(
    "postrider_events_quarantined_total",
    &["reason"],
    "Events stored in quarantine instead of sent.",
);
pub(super) const UNROUTED: Metric = counter(
    "postrider_events_unrouted_total",
    &[],
    "Events that no queue was bound for, accepted by quarantine.unrouted = accept.",
);
pub(super) const IGNORED: Metric = counter(
    "postrider_events_ignored_total",
    &["op"],
    "Replication messages that were not events, by operation.",
);
pub(super) const HEADERS_DROPPED: Metric = counter(
    "postrider_headers_dropped_total",
    &[],
    "Row headers dropped because their name is reserved for Postrider.",
);
pub(super) const PUBLISH_SECONDS: Metric = Metric {
    name: "postrider_publish_seconds",
    kind: Kind::Histogram {
        buckets: &[
            0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
        ],
    },
    labels: &[],
    help: "Time from publishing an event to the broker's confirm.",
};
pub(super) const DELIVERY_SECONDS: Metric = Metric {
    name: "postrider_delivery_seconds",
    kind: Kind::Histogram {
        buckets: &[
            0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0,
            3600.0,
        ],
    },
    labels: &[],
    help: "Time from an event's commit to the broker's confirm.",
};
pub(super) const IN_FLIGHT_EVENTS: Metric = gauge(
    "postrider_in_flight_events",
    &[],
    "Events read and not yet confirmed, including those waiting for a retry.",
);
pub(super) const IN_FLIGHT_BYTES: Metric =
    gauge("postrider_in_flight_bytes", &[], "Memory used by events in flight.");
pub(super) const OLDEST_UNCONFIRMED_SECONDS: Metric = gauge(
    "postrider_oldest_unconfirmed_seconds",
    &[],
    "The age of the oldest transaction with an unconfirmed event; 0 when nothing is outstanding.",
);
pub(super) const UNREPORTED_EVENTS: Metric = gauge(
    "postrider_unreported_events",
    &[],
    "Events confirmed but not yet reported to Postgres: a crash now would send them again.",
);
pub(super) const SLOT_LAG_BYTES: Metric = gauge(
    "postrider_slot_lag_bytes",
    &[],
    "WAL between the slot's acknowledged position and the server's current position.",
);
pub(super) const SLOT_RETAINED_BYTES: Metric =
    gauge("postrider_slot_retained_bytes", &[], "WAL that the server retains for the slot.");
pub(super) const PENDING_EVENTS: Metric = gauge(
    "postrider_pending_events",
    &[],
    "Events captured for polling and not yet acknowledged; 0 with the WAL source.",
);
pub(super) const OLDEST_PENDING_SECONDS: Metric = gauge(
    "postrider_oldest_pending_seconds",
    &[],
    "The age of the oldest pending event; 0 when none is pending.",
);
pub(super) const INFO: Metric = gauge(
    "postrider_info",
    &["database"],
    "Always 1. The label holds the hosts, ports and database name of postgres.url.",
);
pub(super) const GAPS: Metric =
    gauge("postrider_gaps", &[], "Open gaps, in which events may not have been delivered.");
pub(super) const SLOT_SAFE_BYTES: Metric = gauge(
    "postrider_slot_safe_bytes",
    &[],
    "WAL that can still be written before the slot is invalidated; +Inf without max_slot_wal_keep_size.",
);
pub(super) const SLOT_WAL_STATUS: Metric = gauge(
    "postrider_slot_wal_status",
    &["status"],
    "1 for the slot's current wal_status (reserved, extended, unreserved or lost), 0 for the others.",
);
pub(super) const QUARANTINE_EVENTS: Metric =
    gauge("postrider_quarantine_events", &[], "Events in quarantine that are parked or being sent.");
pub(super) const CANARY_SECONDS: Metric = Metric {
    name: "postrider_canary_seconds",
    kind: Kind::Histogram {
        buckets: &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0],
    },
    labels: &[],
    help: "Time from writing a test event to receiving it from a queue (canary.every_s).",
};
pub(super) const CANARY_AGE_SECONDS: Metric = gauge(
    "postrider_canary_age_seconds",
    &[],
    "Time since the last test event arrived or the first was due; 0 on a standby or if the canary is off.",
);
pub(super) const READY: Metric = gauge(
    "postrider_ready",
    &["reason"],
    "1 for the relay's current state, 0 for the others. The state is \"ready\" or a reason from /readyz.",
);
pub(super) const RECOVERIES: Metric =
    counter("postrider_recoveries_total", &[], "Recoveries from the outbox table started by recover.auto.");
pub(super) const SESSIONS: Metric = counter(
    "postrider_sessions_total",
    &["side", "reason"],
    "Connection outages of PostgreSQL and RabbitMQ. Repeated attempts that fail the same way count once.",
);

const fn counter(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Counter, labels, help }
}

const fn gauge(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Gauge, labels, help }
}
