//! Builds the JSON model of a Grafana panel that shows metrics over time.

use serde_json::{Map, Value, json};

use super::metric::{Kind, Metric};
use super::query::{self, DEPLOYMENT, Query};

/// The values of a label that names a state, each with its colour.
type States = &'static [(&'static str, &'static str)];

/// The reasons of `postrider_ready`. Those that only an active relay has come first.
pub(super) const RELAY_STATES: States = &[
    ("ready", "green"),
    ("saturated", "red"),
    ("stalled", "red"),
    ("held", "red"),
    ("blocked", "red"),
    ("broker", "red"),
    ("postgres", "red"),
    ("draining", "yellow"),
    ("starting", "yellow"),
    ("standby", "blue"),
];
const WAL_STATES: States =
    &[("reserved", "green"), ("extended", "yellow"), ("unreserved", "red"), ("lost", "red")];

/// A panel's title, unit and metrics.
pub(super) struct Panel(pub(super) &'static str, pub(super) Unit, pub(super) &'static [&'static str]);

/// The unit of a panel's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    PerSecond,
    /// The growth of a counter in each interval, for rare events.
    Count,
    Seconds,
    Bytes,
    Number,
    /// The reason of `postrider_ready`.
    RelayState,
    /// The status of `postrider_slot_wal_status`.
    WalState,
}

impl Unit {
    /// Grafana's identifier for the unit.
    pub(super) fn id(self) -> &'static str {
        match self {
            Unit::PerSecond => "cps",
            Unit::Seconds => "s",
            Unit::Bytes => "bytes",
            Unit::Count | Unit::Number | Unit::RelayState | Unit::WalState => "short",
        }
    }

    fn states(self) -> Option<States> {
        match self {
            Unit::RelayState => Some(RELAY_STATES),
            Unit::WalState => Some(WAL_STATES),
            _ => None,
        }
    }
}

/// A reference to the dashboard's data source variable.
pub(super) fn source() -> Value {
    json!({"type": "prometheus", "uid": "${datasource}"})
}

/// The queries of a panel. An `instant` query reads only the end of the time range.
pub(super) fn targets(queries: impl IntoIterator<Item = Query>, instant: bool) -> Vec<Value> {
    let target = |(Query { expression, legend }, letter): (Query, char)| {
        json!({
            "refId": letter, "datasource": source(), "expr": expression, "legendFormat": legend,
            "range": !instant, "instant": instant, "editorMode": "code",
        })
    };
    queries.into_iter().zip('A'..).map(target).collect()
}

/// Shows each of these values as a word in a colour.
pub(super) fn mappings<'a>(words: impl Iterator<Item = (i64, &'a str, &'a str)>) -> Value {
    let entry =
        |(value, text, color): (i64, &str, &str)| (value.to_string(), json!({"text": text, "color": color}));
    json!({"type": "value", "options": words.map(entry).collect::<Map<_, _>>()})
}

/// Builds the panel's JSON model.
pub(super) fn json(id: usize, place: &Value, title: &str, unit: Unit, metrics: &[&Metric]) -> Value {
    let queries = metrics.iter().flat_map(|metric| queries(metric, unit, metrics.len() == 1));
    let mut help: Vec<_> = metrics.iter().map(|metric| metric.help.as_str()).collect();
    let mut defaults = json!({"unit": unit.id(), "min": 0, "noValue": why_empty(metrics[0], unit)});
    let mut options = json!({
        "legend": {"displayMode": "list", "placement": "bottom", "showLegend": true, "calcs": []},
        "tooltip": {"mode": "multi", "sort": "desc"},
    });
    let mut panel = json!({
        "id": id, "type": "timeseries", "title": title, "gridPos": place, "datasource": source(),
        "targets": targets(queries, false),
    });
    if let Some(states) = unit.states() {
        // The metric's own description is about its series, which the timeline does not show.
        help = vec!["The runbook explains the states."];
        panel["type"] = json!("state-timeline");
        defaults["custom"] = json!({"fillOpacity": 80, "lineWidth": 0});
        // With the default scheme, thresholds would take precedence over the mappings.
        defaults["color"] = json!({"mode": "fixed", "fixedColor": "transparent"});
        defaults["mappings"] =
            json!([mappings((0..).zip(states).map(|(index, (state, color))| (index, *state, *color)))]);
        options = json!({
            "mergeValues": true, "showValue": "auto", "alignValue": "left", "rowHeight": 0.9,
            "legend": {"displayMode": "list", "placement": "bottom", "showLegend": false, "calcs": []},
            "tooltip": {"mode": "single", "sort": "none"},
        });
    } else if unit == Unit::Count {
        help.push("Each bar counts one interval, and the legend has the total.");
        panel["interval"] = json!("1m");
        defaults["custom"] =
            json!({"drawStyle": "bars", "lineWidth": 1, "fillOpacity": 80, "showPoints": "never"});
        defaults["decimals"] = json!(0);
        options["legend"]["calcs"] = json!(["sum"]);
    } else {
        defaults["custom"] = json!({"drawStyle": "line", "lineWidth": 1, "fillOpacity": 10, "showPoints": "auto", "spanNulls": false});
    }
    panel["description"] = json!(help.join(" "));
    panel["fieldConfig"] = json!({"defaults": defaults, "overrides": []});
    panel["options"] = options;
    panel
}

/// The legends name the metric unless it is the `single` one in the panel.
fn queries(metric: &Metric, unit: Unit, single: bool) -> Vec<Query> {
    let mut queries = match unit.states() {
        Some(states) => vec![timeline(metric, unit, states)],
        None if unit == Unit::Count => vec![query::count(metric)],
        None => query::graph(metric),
    };
    if !single {
        let word = metric.name.trim_start_matches("postrider_").trim_end_matches("_total").replace('_', " ");
        for query in &mut queries {
            query.legend = format!("{} {word}", query.legend);
        }
    }
    queries
}

/// One line for each relay, or for each slot.
fn timeline(metric: &Metric, unit: Unit, states: States) -> Query {
    let index = query::state_index(&metric.name, &metric.labels[0], states.iter().map(|(state, _)| *state));
    let mut labels = DEPLOYMENT.to_vec();
    if unit == Unit::RelayState {
        labels.push("instance");
    }
    let expression = format!("max by ({}) ({index}{})", labels.join(", "), query::join_selected_relays());
    Query { expression, legend: query::legend(&labels) }
}

/// The text that Grafana shows in place of "No data".
fn why_empty(metric: &Metric, unit: Unit) -> &'static str {
    let name = metric.name.trim_start_matches("postrider_");
    match (name, metric.kind) {
        ("ready", _) => "Prometheus scrapes no relay that matches the filters.",
        ("slot_safe_bytes", _) => {
            "No limit is known. Unless you use polling, set max_slot_wal_keep_size, or the slot can fill the disk."
        }
        ("slot_wal_status", _) => "No relay reads a slot. Polling needs none.",
        ("canary_seconds", _) => "No test event has arrived. The canary needs canary.every_s.",
        ("spans_total", _) => "No spans in this period. Traces need OTEL_EXPORTER_OTLP_ENDPOINT.",
        ("inbox_longest_attempt_seconds", _) => {
            "Prometheus scrapes no relay with a described consumer, and no exporter."
        }
        _ if name.starts_with("consumer_") => {
            "No active relay has a described consumer for which it knows this."
        }
        (_, Kind::Gauge) if name.starts_with("inbox_deferred_") => {
            "No message is deferred, or Prometheus scrapes no relay with a described consumer, and no exporter."
        }
        ("inbox_handler_seconds", _) => "No message was handled, or Prometheus scrapes no consumer.",
        _ if !metric.is_from_relay() => "Prometheus scrapes no consumer.",
        (_, Kind::Histogram) => "No event was delivered in this period.",
        (_, Kind::Counter) if unit == Unit::Count || !metric.labels.is_empty() => "None in this period.",
        (_, Kind::Counter | Kind::Gauge) => "No relay was active in this period, or Prometheus scrapes none.",
    }
}
