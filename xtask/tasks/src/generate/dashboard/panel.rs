//! Builds the queries and JSON model of a Grafana panel.

use serde_json::{Value, json};

use super::metric::{Kind, Metric};

/// The labels that identify a deployment, as in the alert rules. Each has a dashboard variable.
pub(super) const DEPLOYMENT: [&str; 5] = ["cluster", "namespace", "job", "database", "slot"];
const CONSUMER: [&str; 4] = ["cluster", "namespace", "job", "consumer"];
/// The labels that identify one relay process.
const RELAY: &str = "cluster, namespace, job, instance, slot";

/// A panel's title, unit and metrics.
pub(super) struct Panel(pub(super) &'static str, pub(super) Unit, pub(super) &'static [&'static str]);

/// The unit of a panel's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    PerSecond,
    Seconds,
    Bytes,
    Number,
    /// An enumeration. The series of the current state is 1 and all others are 0.
    State,
}

impl Unit {
    /// Grafana's identifier for the unit.
    fn id(self) -> &'static str {
        match self {
            Unit::PerSecond => "cps",
            Unit::Seconds => "s",
            Unit::Bytes => "bytes",
            Unit::Number | Unit::State => "short",
        }
    }
}

/// A reference to the dashboard's data source variable.
pub(super) fn source() -> Value {
    json!({"type": "prometheus", "uid": "${datasource}"})
}

/// Builds the panel's JSON model.
pub(super) fn json(id: usize, place: &Value, title: &str, unit: Unit, metrics: &[&Metric]) -> Value {
    let single = metrics.len() == 1;
    let targets: Vec<Value> = metrics
        .iter()
        .flat_map(|metric| queries(metric, unit, single))
        .zip('A'..)
        .map(|((expr, legend), letter)| {
            json!({
                "refId": letter, "datasource": source(), "expr": expr, "legendFormat": legend,
                "range": true, "instant": false, "editorMode": "code",
            })
        })
        .collect();
    let help: Vec<_> = metrics.iter().map(|metric| metric.help.as_str()).collect();
    let (kind, custom, options) = match unit {
        Unit::State => (
            "state-timeline",
            json!({"fillOpacity": 80, "lineWidth": 0}),
            json!({
                "mergeValues": true, "showValue": "never", "alignValue": "left", "rowHeight": 0.9,
                "legend": {"displayMode": "list", "placement": "bottom", "showLegend": false, "calcs": []},
                "tooltip": {"mode": "single", "sort": "none"},
            }),
        ),
        _ => (
            "timeseries",
            json!({"drawStyle": "line", "lineWidth": 1, "fillOpacity": 10, "showPoints": "auto", "spanNulls": false}),
            json!({
                "legend": {"displayMode": "list", "placement": "bottom", "showLegend": true, "calcs": []},
                "tooltip": {"mode": "multi", "sort": "desc"},
            }),
        ),
    };
    json!({
        "id": id,
        "type": kind,
        "title": title,
        "description": help.join(" "),
        "gridPos": place,
        "datasource": source(),
        "targets": targets,
        "fieldConfig": {"defaults": {"unit": unit.id(), "min": 0, "custom": custom}, "overrides": []},
        "options": options,
    })
}

/// Returns each query with its legend. The legend names the metric unless it is the `single` one in the
/// panel.
fn queries(metric: &Metric, unit: Unit, single: bool) -> Vec<(String, String)> {
    let Metric { name, kind, labels, .. } = metric;
    let mut by = if metric.is_from_relay() { DEPLOYMENT.to_vec() } else { CONSUMER.to_vec() };
    by.extend(labels.iter().map(String::as_str).filter(|label| !DEPLOYMENT.contains(label)));
    let mut legend = by.iter().map(|label| format!("{{{{{label}}}}}")).collect::<Vec<_>>().join(" ");
    if !single {
        let word = name.trim_start_matches("postrider_").trim_end_matches("_total").replace('_', " ");
        legend = format!("{legend} {word}");
    }
    let by = by.join(", ");
    let join = if metric.is_from_relay() { join_selected_relays() } else { String::new() };
    match kind {
        // Filter out zeros, so that only states that occurred get a row.
        Kind::Gauge if unit == Unit::State => vec![(format!("max by ({by}) ({name}{join}) > 0"), legend)],
        // Standbys and polling relays report infinity, which would hide the active relay's value.
        Kind::Gauge if name == "postrider_slot_safe_bytes" => {
            vec![(format!("min by ({by}) ({name}{join}) < +Inf"), legend)]
        }
        Kind::Gauge => vec![(format!("max by ({by}) ({name}{join})"), legend)],
        Kind::Counter => vec![(format!("sum by ({by}) (rate({name}[$__rate_interval]){join})"), legend)],
        Kind::Histogram => [("0.5", "median"), ("0.99", "99 %")]
            .map(|(share, word)| {
                let buckets = format!("sum by (le, {by}) (rate({name}_bucket[$__rate_interval]){join})");
                (format!("histogram_quantile({share}, {buckets})"), format!("{legend} {word}"))
            })
            .to_vec(),
    }
}

/// Keeps the series of the relays that the dashboard's variables select, and adds their `database` label.
///
/// This does not use the recording rules, because the dashboard must work without them. `postrider_ready`
/// stands in for releases without `postrider_info`.
fn join_selected_relays() -> String {
    let selected = DEPLOYMENT.map(|label| format!("{label}=~\"${label}\"")).join(", ");
    let relays = format!("postrider_info{{{selected}}} or on ({RELAY}) postrider_ready{{{selected}}} == 1");
    format!(" * on ({RELAY}) group_left (database) topk by ({RELAY}) (1, {relays})")
}
