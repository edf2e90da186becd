//! Builds the `PromQL` expressions of the panels.
//!
//! They do not use the recording rules, because the dashboard must work without them.

use super::metric::{Kind, Metric};

/// The labels that identify a deployment, as in the alert rules. Each has a dashboard variable.
pub(super) const DEPLOYMENT: [&str; 5] = ["cluster", "namespace", "job", "database", "slot"];
const CONSUMER: [&str; 4] = ["cluster", "namespace", "job", "consumer"];
/// The labels that identify one relay process.
pub(super) const RELAY: &str = "cluster, namespace, job, instance, slot";

/// An expression, and the template for the names of its series.
pub(super) struct Query {
    pub(super) expression: String,
    pub(super) legend: String,
}

/// The queries of a graph: the value of a gauge, the rate of a counter, or two quantiles of a histogram.
pub(super) fn graph(metric: &Metric) -> Vec<Query> {
    let name = &metric.name;
    let (labels, join) = (labels(metric), join(metric));
    let (by, legend) = (labels.join(", "), legend(&labels));
    let expression = match metric.kind {
        // Standbys and polling relays report infinity, which would hide the active relay's value.
        Kind::Gauge if name == "postrider_slot_safe_bytes" => format!("min by ({by}) ({name}{join}) < +Inf"),
        Kind::Gauge if metric.is_from_relay() => known_value(name, &by, "> 0"),
        Kind::Gauge => format!("max by ({by}) ({name})"),
        Kind::Counter => {
            // Most values of a label such as `reason` never occur.
            let filter = if metric.labels.is_empty() { "" } else { " > 0" };
            format!("sum by ({by}) (rate({name}[$__rate_interval]){join}){filter}")
        }
        Kind::Histogram => {
            let buckets = format!("sum by (le, {by}) (rate({name}_bucket[$__rate_interval]){join})");
            // The comparison removes the NaN of an idle period, so that the panel can say why it is empty.
            let quantile = |(share, word): (&str, &str)| Query {
                expression: format!("histogram_quantile({share}, {buckets}) >= 0"),
                legend: format!("{legend} {word}"),
            };
            return [("0.5", "median"), ("0.99", "99 %")].map(quantile).into();
        }
    };
    vec![Query { expression, legend }]
}

/// The growth of a counter in each interval of the graph.
///
/// `increase` extrapolates to fractions, and misses what happens between two intervals or before the first scrape. The
/// difference is exact. A counter that is new or has restarted counts with its whole value.
pub(super) fn count(metric: &Metric) -> Query {
    let series = match &*metric.name {
        // The relay also counts that it has become a standby, which is no outage.
        "postrider_sessions_total" => r#"postrider_sessions_total{reason!="standby"}"#,
        name => name,
    };
    let growth = format!("({series} - last_over_time({series}[1h] offset $__interval) >= 0 or {series})");
    // A consumer keeps its zeros, which show that Prometheus scrapes it.
    let filter = if metric.is_from_relay() { " > 0" } else { "" };
    let labels = labels(metric);
    let expression = format!("sum by ({}) ({growth}{}){filter}", labels.join(", "), join(metric));
    Query { expression, legend: legend(&labels) }
}

/// Turns a metric that has a series for each of these states into the index of the current one.
pub(super) fn state_index<'a>(name: &str, label: &str, states: impl Iterator<Item = &'a str>) -> String {
    let term = |(index, state)| format!(r#"({name}{{{label}="{state}"}} == 1) * {index}"#);
    format!("({})", states.enumerate().map(term).collect::<Vec<_>>().join(" or "))
}

/// The value of a gauge according to the active relay, grouped by the labels `by`.
///
/// Any other relay reports zero, or what it saw when it was last active. While no relay is active, a value therefore
/// counts only if it meets the `condition`, such as `> 0`.
pub(super) fn known_value(gauge: &str, by: &str, condition: &str) -> String {
    let join = join_selected_relays();
    format!(
        "max by ({by}) (({gauge} and on ({RELAY}) {}){join}) or max by ({by}) ({gauge}{join}) {condition}",
        active_relays()
    )
}

/// The relays that have the slot or the lease. Both an active relay and a standby can report `broker`, but only an active
/// one has events in memory or a limit for spilling.
pub(super) fn active_relays() -> String {
    let has_session = "postrider_in_flight_events > 0 or postrider_spill_limit_bytes > 0";
    let delivering = r#"postrider_ready{reason=~"ready|saturated|stalled|held|blocked"} == 1"#;
    format!(r#"({delivering} or postrider_ready{{reason="broker"}} == 1 and on ({RELAY}) ({has_session}))"#)
}

/// Keeps the series of the relays that the dashboard's variables select, and adds their `database` label.
///
/// `postrider_ready` stands in for releases without `postrider_info`.
pub(super) fn join_selected_relays() -> String {
    let selected = selection();
    let relays = format!("postrider_info{{{selected}}} or on ({RELAY}) postrider_ready{{{selected}}} == 1");
    format!(" * on ({RELAY}) group_left (database) topk by ({RELAY}) (1, {relays})")
}

/// The label matchers for the dashboard's variables.
pub(super) fn selection() -> String {
    DEPLOYMENT.map(|label| format!("{label}=~\"${label}\"")).join(", ")
}

pub(super) fn legend(labels: &[&str]) -> String {
    labels.iter().map(|label| format!("{{{{{label}}}}}")).collect::<Vec<_>>().join(" ")
}

fn join(metric: &Metric) -> String {
    if metric.is_from_relay() { join_selected_relays() } else { String::new() }
}

/// The labels by which the metric's series are grouped.
fn labels(metric: &Metric) -> Vec<&str> {
    let mut by = if metric.is_from_relay() { DEPLOYMENT.to_vec() } else { CONSUMER.to_vec() };
    by.extend(metric.labels.iter().map(String::as_str).filter(|label| !DEPLOYMENT.contains(label)));
    by
}
