//! Parses metric descriptions from Markdown tables.

/// A Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

#[derive(Debug)]
pub(super) struct Metric {
    pub(super) name: String,
    pub(super) kind: Kind,
    /// The labels other than `slot` or `consumer`.
    pub(super) labels: Vec<String>,
    pub(super) help: String,
}

impl Metric {
    /// Whether the metric describes a relay, rather than a consumer.
    pub(super) fn is_from_relay(&self) -> bool {
        !["postrider_inbox_", "postrider_consumer_"].iter().any(|prefix| self.name.starts_with(prefix))
    }
}

/// Parses table rows with the columns name, type, optional labels, and help text.
pub(super) fn read(manual: &str) -> Vec<Metric> {
    manual.lines().filter_map(row).collect()
}

fn row(line: &str) -> Option<Metric> {
    let cells: Vec<&str> = line.strip_prefix("| `postrider_")?.trim_end_matches(" |").split(" | ").collect();
    let (name, kind, labels, help) = match cells[..] {
        [name, kind, help] => (name, kind, "", help),
        [name, kind, labels, help] => (name, kind, labels, help),
        _ => return None,
    };
    let kind = match kind {
        "counter" => Kind::Counter,
        "gauge" => Kind::Gauge,
        "histogram" => Kind::Histogram,
        _ => return None,
    };
    let labels = labels.split(", ").map(|label| label.trim().trim_matches('`').to_owned());
    Some(Metric {
        name: format!("postrider_{}", name.strip_suffix('`')?),
        kind,
        labels: labels.filter(|label| !label.is_empty()).collect(),
        help: help.to_owned(),
    })
}
