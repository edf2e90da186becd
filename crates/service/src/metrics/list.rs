//! The name, type, labels and help text of every metric. A test compares the manual with this list.

/// One metric.
#[derive(Debug)]
pub struct Metric {
    /// The name that Prometheus sees.
    pub name: &'static str,
    /// The type.
    pub kind: Kind,
    /// Its labels besides `slot`.
    pub labels: &'static [&'static str],
    /// The description, for the exposition and the manual.
    pub help: &'static str,
}

/// The Prometheus metric type.
#[derive(Debug)]
pub enum Kind {
    /// A total that only grows.
    Counter,
    /// A value that can rise and fall.
    Gauge,
    /// A distribution.
    Histogram {
        /// The upper bounds of the buckets.
        buckets: &'static [f64],
    },
}

/// Declares a constant for each metric, and lists them all in [`METRICS`].
macro_rules! declare_metrics {
    ($($name:ident = $metric:expr;)*) => {
        $(pub(super) const $name: Metric = $metric;)*

        /// All metrics, in the order of the manual.
        pub const METRICS: &[Metric] = &[$($name),*];
    };
}

declare_metrics! {
    PUBLISHED =
        counter("postrider_events_published_total", &[], "Events confirmed by the broker and routed to a queue.");
    RETRIED =
        counter("postrider_events_retried_total", &["reason"], "Failed publish attempts that will be retried.");
    HELD = counter(
        "postrider_events_held_total",
        &["reason"],
        "Undeliverable events that waited because quarantining was paused (quarantine.burst_events or scope halt).",
    );
    QUARANTINED = counter(
        "postrider_events_quarantined_total",
        &["reason"],
        "Events stored in quarantine instead of sent.",
    );
    UNROUTED = counter(
        "postrider_events_unrouted_total",
        &[],
        "Events that no queue was bound for, given up by rabbitmq.optional_keys or quarantine.unrouted.",
    );
    IGNORED = counter(
        "postrider_events_ignored_total",
        &["op"],
        "Rows and replication messages that were not events, by operation.",
    );
    HEADERS_DROPPED = counter(
        "postrider_headers_dropped_total",
        &[],
        "Row headers dropped because their name is reserved for Postrider.",
    );
    PUBLISH_SECONDS = histogram(
        "postrider_publish_seconds",
        &[0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0],
        "Time from publishing an event to the broker's confirm.",
    );
    DELIVERY_SECONDS = histogram(
        "postrider_delivery_seconds",
        &[
            0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0,
            3600.0,
        ],
        "Time from an event's commit to the broker's confirm.",
    );
    IN_FLIGHT_EVENTS = gauge(
        "postrider_in_flight_events",
        &[],
        "Events read and not yet confirmed, including those waiting for a retry.",
    );
    IN_FLIGHT_BYTES =
        gauge("postrider_in_flight_bytes", &[], "Memory used by events in flight.");
    OLDEST_UNCONFIRMED_SECONDS = gauge(
        "postrider_oldest_unconfirmed_seconds",
        &[],
        "Time since the relay received the oldest transaction with an unconfirmed event; 0 when nothing is outstanding.",
    );
    LAG_SECONDS = gauge(
        "postrider_lag_seconds",
        &[],
        "How far delivery is behind the commits, in the server, the network or the relay; 0 when the relay has caught up, and on a standby.",
    );
    UNREPORTED_EVENTS = gauge(
        "postrider_unreported_events",
        &[],
        "Events confirmed but not yet reported to Postgres: a crash now would send them again.",
    );
    SLOT_LAG_BYTES = gauge(
        "postrider_slot_lag_bytes",
        &[],
        "WAL between the slot's acknowledged position and the server's current position; 0 with polling.",
    );
    SLOT_RETAINED_BYTES =
        gauge("postrider_slot_retained_bytes", &[], "WAL that the server retains for the slot; 0 with polling.");
    SLOT_SAFE_BYTES = gauge(
        "postrider_slot_safe_bytes",
        &[],
        "WAL that can still be written before the slot is invalidated; +Inf without max_slot_wal_keep_size or with polling.",
    );
    SLOT_WAL_STATUS = gauge(
        "postrider_slot_wal_status",
        &["status"],
        "1 for the slot's current wal_status (reserved, extended, unreserved or lost), 0 for the others and with polling.",
    );
    PENDING_EVENTS = gauge(
        "postrider_pending_events",
        &[],
        "Events captured for polling and not yet acknowledged; 0 with the WAL source.",
    );
    OLDEST_PENDING_SECONDS = gauge(
        "postrider_oldest_pending_seconds",
        &[],
        "The age of the oldest pending event; 0 when none is pending.",
    );
    GAPS =
        gauge("postrider_gaps", &[], "Open gaps, in which events may not have been delivered.");
    TABLE_UNREAD = gauge(
        "postrider_table_unread",
        &["table"],
        "1 for each table that init has added and that the relay does not read.",
    );
    QUARANTINE_EVENTS =
        gauge("postrider_quarantine_events", &[], "Events that are quarantined or retrying.");
    SPILLED_EVENTS = gauge(
        "postrider_spilled_events",
        &[],
        "Events of busy aggregates and rejecting routes that wait in PostgreSQL.",
    );
    SPILLED_BYTES = gauge("postrider_spilled_bytes", &[], "The size of the spilled events.");
    SPILL_LIMIT_BYTES =
        gauge("postrider_spill_limit_bytes", &[], "The value of limits.spill_bytes; 0 on a standby.");
    OLDEST_SPILLED_SECONDS = gauge(
        "postrider_oldest_spilled_seconds",
        &[],
        "Time since the oldest spilled event was committed; 0 when there is none.",
    );
    SCHEDULED_EVENTS =
        gauge("postrider_scheduled_events", &[], "Scheduled events that have not been delivered yet.");
    SCHEDULED_LATE_SECONDS = gauge(
        "postrider_scheduled_late_seconds",
        &[],
        "Time since the oldest undelivered scheduled event fell due; 0 when none is due.",
    );
    UNMARKED_ROWS = gauge(
        "postrider_unmarked_rows",
        &[],
        "Outbox rows that are not marked or deleted yet, although their events are delivered or given up.",
    );
    LEFT_OUT_ROWS = counter(
        "postrider_left_out_rows_total",
        &[],
        "Outbox rows that the relay will not mark or delete, for example because they were changed after their events were read.",
    );
    CONSUMERS_HOLDING = gauge(
        "postrider_consumers_holding_pruning",
        &[],
        "Described consumers that held back the last attempt to prune, because they lack old events or could not be checked.",
    );
    PRUNING_STOPPED = gauge(
        "postrider_pruning_stopped",
        &[],
        "1 if the relay's last attempt to prune failed, or kept old rows until an operator acts, and otherwise 0.",
    );
    CANARY_SECONDS = histogram(
        "postrider_canary_seconds",
        &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0],
        "Time from writing a test event to receiving it from a queue (canary.every_s).",
    );
    CANARY_AGE_SECONDS = gauge(
        "postrider_canary_age_seconds",
        &[],
        "Time since the last test event arrived or the first was due; 0 on a standby or if the canary is off.",
    );
    READY = gauge(
        "postrider_ready",
        &["reason"],
        "1 for the relay's current state, 0 for the others. The state is \"ready\" or a reason from /readyz.",
    );
    SESSIONS = counter(
        "postrider_sessions_total",
        &["side", "reason"],
        "Connection outages of PostgreSQL and RabbitMQ. Repeated attempts that fail the same way count once.",
    );
    RECOVERIES =
        counter("postrider_recoveries_total", &[], "Recoveries from the outbox table started by recover.auto.");
    SPANS = counter(
        "postrider_spans_total",
        &["result"],
        "OpenTelemetry spans that were exported, dropped because the queue was full, or failed to be exported.",
    );
    INFO = gauge(
        "postrider_info",
        &["database"],
        "Always 1. The label holds the hosts, ports and database name of postgres.url.",
    );
}

const fn counter(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Counter, labels, help }
}

const fn gauge(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Gauge, labels, help }
}

const fn histogram(name: &'static str, buckets: &'static [f64], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Histogram { buckets }, labels: &[], help }
}
