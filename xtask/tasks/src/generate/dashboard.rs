//! `cargo xtask dashboard`: generates the Grafana dashboard from the metric tables in the documentation.
//!
//! Other tests keep those tables in step with the code. Every metric needs a panel in [`ROWS`].

mod metric;
mod overview;
mod panel;
mod query;
mod schema;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use metric::{Metric, read};
use panel::{Panel, Unit};

const DASHBOARD: &str = "crates/postrider/dist/grafana/postrider.json";
/// Grafana's grid has 24 columns.
const COLUMNS: usize = 24;
const HEIGHT: usize = 8;
const OVERVIEW_HEIGHT: usize = 5;
/// Links refer to a panel by its id, so the overview does not shift the ids of the other rows.
const OVERVIEW_FIRST_ID: usize = 1000;

/// The rows that concern every relay. The others are for optional features, and are collapsed.
const OPEN_ROWS: [&str; 5] =
    ["Delivery", "Delivery failures", "Missed and ignored data", "Postgres", "Relay and broker"];

/// The rows below the overview, each with a title and panels.
const ROWS: &[(&str, &[Panel])] = &[
    (
        "Delivery",
        &[
            Panel("State of the relays", Unit::RelayState, &["postrider_ready"]),
            Panel(
                "Events delivered",
                Unit::PerSecond,
                &["postrider_events_published_total", "postrider_events_unrouted_total"],
            ),
            Panel("Commit-to-confirm latency", Unit::Seconds, &["postrider_delivery_seconds"]),
            Panel(
                "Lag and oldest outstanding event",
                Unit::Seconds,
                &["postrider_lag_seconds", "postrider_oldest_unconfirmed_seconds"],
            ),
        ],
    ),
    (
        "Delivery failures",
        &[
            Panel("Retries", Unit::Count, &["postrider_events_retried_total"]),
            Panel(
                "Events quarantined or held",
                Unit::Count,
                &["postrider_events_quarantined_total", "postrider_events_held_total"],
            ),
            Panel("Events in quarantine", Unit::Number, &["postrider_quarantine_events"]),
        ],
    ),
    (
        "Missed and ignored data",
        &[
            Panel("Open gaps", Unit::Number, &["postrider_gaps"]),
            Panel("Tables that are not read", Unit::Number, &["postrider_table_unread"]),
            Panel("Automatic recoveries", Unit::Count, &["postrider_recoveries_total"]),
            Panel("Changes that are not events", Unit::PerSecond, &["postrider_events_ignored_total"]),
            Panel("Headers dropped for a reserved name", Unit::Count, &["postrider_headers_dropped_total"]),
        ],
    ),
    (
        "Spilled events",
        &[
            Panel("Events waiting in PostgreSQL", Unit::Number, &["postrider_spilled_events"]),
            Panel(
                "Space used, and its limit",
                Unit::Bytes,
                &["postrider_spilled_bytes", "postrider_spill_limit_bytes"],
            ),
            Panel("Age of the oldest spilled event", Unit::Seconds, &["postrider_oldest_spilled_seconds"]),
        ],
    ),
    (
        "Scheduled events",
        &[
            Panel("Events waiting for their due time", Unit::Number, &["postrider_scheduled_events"]),
            Panel("Delay after the due time", Unit::Seconds, &["postrider_scheduled_late_seconds"]),
        ],
    ),
    (
        "Marking",
        &[
            Panel("Delivered rows that are not marked yet", Unit::Number, &["postrider_unmarked_rows"]),
            Panel("Rows that are left out", Unit::Count, &["postrider_left_out_rows_total"]),
            Panel("Consumers that hold pruning back", Unit::Number, &["postrider_consumers_holding_pruning"]),
            Panel("Pruning has stopped", Unit::Number, &["postrider_pruning_stopped"]),
        ],
    ),
    (
        "Postgres",
        &[
            Panel(
                "Slot lag and retained WAL",
                Unit::Bytes,
                &["postrider_slot_lag_bytes", "postrider_slot_retained_bytes"],
            ),
            Panel("WAL remaining until the slot is invalidated", Unit::Bytes, &["postrider_slot_safe_bytes"]),
            Panel("Slot WAL status", Unit::WalState, &["postrider_slot_wal_status"]),
        ],
    ),
    (
        "Polling",
        &[
            Panel("Pending events", Unit::Number, &["postrider_pending_events"]),
            Panel("Age of the oldest pending event", Unit::Seconds, &["postrider_oldest_pending_seconds"]),
        ],
    ),
    (
        "Relay and broker",
        &[
            Panel("Publish-to-confirm latency", Unit::Seconds, &["postrider_publish_seconds"]),
            Panel(
                "Events in memory",
                Unit::Number,
                &["postrider_in_flight_events", "postrider_unreported_events"],
            ),
            Panel("Bytes in memory", Unit::Bytes, &["postrider_in_flight_bytes"]),
            Panel("Outages", Unit::Count, &["postrider_sessions_total"]),
        ],
    ),
    (
        "Canary",
        &[
            Panel("Round-trip time", Unit::Seconds, &["postrider_canary_seconds"]),
            Panel("Time since the last canary", Unit::Seconds, &["postrider_canary_age_seconds"]),
        ],
    ),
    (
        "Consumers with an inbox",
        &[
            Panel(
                "Messages handled, and duplicates",
                Unit::PerSecond,
                &["postrider_inbox_handled_total", "postrider_inbox_duplicates_total"],
            ),
            Panel("Failures", Unit::Count, &["postrider_inbox_retries_total"]),
            Panel("Handler duration", Unit::Seconds, &["postrider_inbox_handler_seconds"]),
        ],
    ),
    (
        "Deferred messages",
        &[
            Panel(
                "Messages deferred, and stopped",
                Unit::Count,
                &["postrider_inbox_deferred_total", "postrider_inbox_stopped_total"],
            ),
            Panel(
                "Messages waiting for an operator",
                Unit::Number,
                &["postrider_inbox_deferred_stopped_messages"],
            ),
            Panel("Age of the oldest message", Unit::Seconds, &["postrider_inbox_deferred_oldest_seconds"]),
            Panel("Lateness of retries", Unit::Seconds, &["postrider_inbox_deferred_overdue_seconds"]),
        ],
    ),
    (
        "Storage of deferred messages",
        &[
            Panel(
                "Messages stored, and their limit",
                Unit::Number,
                &["postrider_inbox_deferred_messages", "postrider_inbox_deferred_limit_messages"],
            ),
            Panel(
                "Bytes stored, and their limit",
                Unit::Bytes,
                &["postrider_inbox_deferred_bytes", "postrider_inbox_deferred_limit_bytes"],
            ),
        ],
    ),
    (
        "Consumer state",
        &[
            Panel("Consumers connected to both servers", Unit::Number, &["postrider_inbox_connected"]),
            Panel("Messages being handled", Unit::Number, &["postrider_inbox_in_progress"]),
            Panel("Longest running attempt", Unit::Seconds, &["postrider_inbox_longest_attempt_seconds"]),
        ],
    ),
    (
        "Consumer anomalies",
        &[
            Panel("Messages that arrived too early", Unit::Count, &["postrider_inbox_early_total"]),
            Panel("Messages with an outdated sequence number", Unit::Count, &["postrider_inbox_stale_total"]),
            Panel("Known ids with different content", Unit::Count, &["postrider_inbox_mismatches_total"]),
            Panel("Unique violations in handlers", Unit::Count, &["postrider_inbox_unique_violations_total"]),
        ],
    ),
    (
        "Described consumers",
        &[
            Panel("Inboxes that can be read", Unit::Number, &["postrider_consumer_inbox_readable"]),
            Panel(
                "Time since the last handled message",
                Unit::Seconds,
                &["postrider_consumer_last_handled_seconds"],
            ),
            Panel("Messages in the queue", Unit::Number, &["postrider_consumer_queue_messages"]),
            Panel("Holding pruning back", Unit::Number, &["postrider_consumer_holds_pruning"]),
        ],
    ),
    ("OpenTelemetry", &[Panel("Spans by result", Unit::PerSecond, &["postrider_spans_total"])]),
];

/// Writes the dashboard. With `check`, also validates it against Grafana's TypeScript types.
pub(crate) fn write(root: &Path, check: bool) -> Result<()> {
    let text = serde_json::to_string_pretty(&dashboard(root)?).context("write the dashboard as JSON")?;
    let path = root.join(DASHBOARD);
    std::fs::write(&path, text + "\n").with_context(|| format!("write {}", path.display()))?;
    println!("wrote {DASHBOARD}");
    if check { schema::check(&path) } else { Ok(()) }
}

fn metrics(root: &Path) -> Result<Vec<Metric>> {
    let mut pages = Vec::new();
    for entry in root.join("docs").read_dir().context("list the manual's pages")? {
        pages.push(entry?.path());
    }
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.sort();
    let mut metrics = Vec::new();
    for page in pages {
        let text = std::fs::read_to_string(&page).with_context(|| format!("read {}", page.display()))?;
        metrics.extend(read(&text));
    }
    metrics.sort_by(|a, b| a.name.cmp(&b.name));
    metrics.dedup_by(|a, b| a.name == b.name);
    ensure!(!metrics.is_empty(), "find a table of metrics in the documentation");
    Ok(metrics)
}

/// Builds the dashboard's JSON model.
fn dashboard(root: &Path) -> Result<Value> {
    let metrics = metrics(root)?;
    let find = |name: &str| {
        let found = metrics.iter().find(|metric| metric.name == name);
        found.with_context(|| format!("find the metric {name} in the manuals: the dashboard shows it"))
    };
    let stats = overview::stats();
    let mut grid = Grid { next_id: OVERVIEW_FIRST_ID, ..Grid::default() };
    grid.add_row("Overview", true, OVERVIEW_HEIGHT, &stats, |stat, id, place| Ok(stat.json(id, place)))?;
    grid.next_id = 1;
    for (row, panels) in ROWS {
        grid.add_row(
            row,
            OPEN_ROWS.contains(row),
            HEIGHT,
            panels,
            |Panel(title, unit, names), id, place| {
                let shown = names.iter().map(|name| find(name)).collect::<Result<Vec<_>>>()?;
                Ok(panel::json(id, place, title, *unit, &shown))
            },
        )?;
    }
    // Every relay panel shows the label of `postrider_info`.
    let placed: Vec<&str> = ROWS
        .iter()
        .flat_map(|(_, panels)| *panels)
        .flat_map(|Panel(.., names)| *names)
        .copied()
        .chain(["postrider_info"])
        .collect();
    for Metric { name, .. } in &metrics {
        ensure!(placed.contains(&&**name), "find a panel for {name}: add one to ROWS in {}", file!());
    }
    Ok(json!({
        "title": "Postrider",
        "uid": "postrider",
        "description": "Postrider's relays, slots and consumers. Written by `cargo xtask dashboard`.",
        "tags": ["postrider", "postgresql", "rabbitmq"],
        "schemaVersion": 39,
        "version": 1,
        "editable": true,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "timezone": "browser",
        "annotations": {"list": []},
        "links": [],
        "templating": {"list": variables()},
        "panels": grid.panels,
    }))
}

/// The data source, and a filter for each label that identifies a deployment.
fn variables() -> Vec<Value> {
    let source = json!({
        "name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus",
        "hide": 0, "multi": false, "includeAll": false, "refresh": 1, "regex": "", "options": [],
    });
    let filters = query::DEPLOYMENT.map(|name| {
        let metric = if name == "database" { "postrider_info" } else { "postrider_ready" };
        let label = name[..1].to_uppercase() + &name[1..];
        json!({
            "name": name, "label": label, "type": "query", "datasource": panel::source(),
            "query": {"query": format!("label_values({metric}, {name})"), "refId": name},
            "hide": 0, "multi": true, "includeAll": true, "allValue": ".*", "refresh": 2, "sort": 1, "regex": "",
            "options": [], "current": {"text": "All", "value": "$__all"},
        })
    });
    [source].into_iter().chain(filters).collect()
}

/// Lays out rows from top to bottom.
#[derive(Default)]
struct Grid {
    panels: Vec<Value>,
    next_id: usize,
    y: usize,
}

impl Grid {
    /// Adds a row whose panels share its width. `build` gets each item with the id and the place of its panel.
    fn add_row<T>(
        &mut self,
        title: &str,
        is_open: bool,
        height: usize,
        items: &[T],
        build: impl Fn(&T, usize, &Value) -> Result<Value>,
    ) -> Result<()> {
        let edge = |index: usize| index * COLUMNS / items.len();
        let mut panels = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let place =
                json!({"x": edge(index), "y": self.y + 1, "w": edge(index + 1) - edge(index), "h": height});
            panels.push(build(item, self.next_id + 1 + index, &place)?);
        }
        // Grafana expects the panels of a collapsed row inside it, and those of an open row after it.
        let (inside, after) = if is_open { (Vec::new(), panels) } else { (panels, Vec::new()) };
        let place = json!({"x": 0, "y": self.y, "w": COLUMNS, "h": 1});
        self.panels.push(json!({
            "id": self.next_id, "type": "row", "title": title, "collapsed": !is_open, "gridPos": place, "panels": inside,
        }));
        self.panels.extend(after);
        self.next_id += 1 + items.len();
        self.y += if is_open { 1 + height } else { 1 };
        Ok(())
    }
}

#[cfg(test)]
mod tests;
