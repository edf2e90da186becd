//! The first row, which shows in green or red whether everything is all right. Each panel has a tile for each deployment.

use serde_json::{Value, json};

use super::panel::{RELAY_STATES, Unit, mappings, source, targets};
use super::query::{self, DEPLOYMENT, Query, RELAY};

/// The value of a figure while no relay is active. No real figure is negative.
const UNKNOWN: i64 = -1;
/// The value of the retained WAL when the slot is about to be invalidated.
const NEARLY_LOST: i64 = -2;
/// The threshold of the alert `PostriderSlotRetainsWal`.
const RETAINED_BYTES_MAX: u64 = 10 << 30;

/// A panel of the first row.
pub(super) struct Stat {
    title: &'static str,
    description: &'static str,
    unit: Unit,
    expression: String,
    /// The lowest value that is red.
    red_from: u64,
    /// The values that are shown as words, each with its colour.
    words: Vec<(i64, &'static str, &'static str)>,
}

pub(super) fn stats() -> [Stat; 5] {
    let ages = "lag|oldest_unconfirmed|oldest_spilled|oldest_pending|scheduled_late";
    [
        relays(),
        figure(
            "Oldest waiting event",
            "The longest wait of an outstanding, spilled, pending or overdue event, since its commit or due time. Red from one minute.",
            Unit::Seconds,
            &format!(r#"max by ({RELAY}) ({{__name__=~"postrider_({ages})_seconds"}})"#),
            60,
        ),
        figure(
            "Quarantine",
            "Events that could not be delivered. `postrider quarantine list` shows why.",
            Unit::Number,
            "postrider_quarantine_events",
            1,
        ),
        figure(
            "Gaps",
            "Periods in which events may have been missed. `postrider status` shows the cause.",
            Unit::Number,
            "postrider_gaps",
            1,
        ),
        retained_wal(),
    ]
}

/// The state of the relay that comes closest to delivering.
fn relays() -> Stat {
    let states = RELAY_STATES.iter().map(|(state, _)| *state);
    let current = query::state_index("postrider_ready", "reason", states.clone());
    let (by, join) = (DEPLOYMENT.join(", "), query::join_selected_relays());
    let words =
        states.map(|state| if state == "standby" { "only standbys" } else { state }).chain(["absent"]);
    Stat {
        title: "Relays",
        description: "Green if a relay is ready. Otherwise the reason, which the runbook explains. \
            \"absent\" means that Prometheus has reached a relay within the last day, but reaches none now.",
        unit: Unit::Number,
        expression: format!("min by ({by}) ({current}{join}) or {} * {}", deployments(), RELAY_STATES.len()),
        red_from: 1,
        words: (0..)
            .zip(words)
            .map(|(index, word)| (index, word, if index == 0 { "green" } else { "red" }))
            .collect(),
    }
}

fn retained_wal() -> Stat {
    let mut stat = figure(
        "Retained WAL",
        "Red from 10 GiB, or if less than a quarter of max_slot_wal_keep_size is left. Polling retains none.",
        Unit::Bytes,
        "postrider_slot_retained_bytes",
        RETAINED_BYTES_MAX,
    );
    let share_left =
        "postrider_slot_safe_bytes / (postrider_slot_safe_bytes + postrider_slot_retained_bytes)";
    let nearly_lost = format!(
        "group by ({}) (({share_left} < 0.25 and on ({RELAY}) {}){})",
        DEPLOYMENT.join(", "),
        query::active_relays(),
        query::join_selected_relays()
    );
    stat.expression = format!("{nearly_lost} * {NEARLY_LOST} or {}", stat.expression);
    stat.words.push((NEARLY_LOST, "near its limit", "red"));
    stat
}

/// A gauge of the active relay. Without such a relay it is never green, because nothing shows that it is still low.
fn figure(title: &'static str, description: &'static str, unit: Unit, gauge: &str, red_from: u64) -> Stat {
    let known = query::known_value(gauge, &DEPLOYMENT.join(", "), &format!(">= {red_from}"));
    let expression = format!("{known} or {} * {UNKNOWN}", deployments());
    Stat { title, description, unit, expression, red_from, words: vec![(UNKNOWN, "unknown", "gray")] }
}

/// 1 for each selected deployment that has a relay, or had one within the last day, as in the alert `PostriderAbsent`.
/// The history of a running relay is ignored, because its `postgres.url` may have changed.
fn deployments() -> String {
    let (by, selected) = (DEPLOYMENT.join(", "), query::selection());
    let stopped =
        format!("last_over_time(postrider_info{{{selected}}}[1d]) unless on ({RELAY}) postrider_ready");
    format!("group by ({by}) (postrider_ready{} or ({stopped}))", query::join_selected_relays())
}

impl Stat {
    /// Builds the panel's JSON model.
    pub(super) fn json(&self, id: usize, place: &Value) -> Value {
        let query = Query { expression: self.expression.clone(), legend: query::legend(&DEPLOYMENT) };
        let no_data = json!({"match": "null", "result": {"text": "no relay is scraped", "color": "red"}});
        let steps = json!([{"color": "green", "value": null}, {"color": "red", "value": self.red_from}]);
        json!({
            "id": id,
            "type": "stat",
            "title": self.title,
            "description": self.description,
            "gridPos": place,
            "datasource": source(),
            "targets": targets([query], true),
            "fieldConfig": {
                "defaults": {
                    "unit": self.unit.id(),
                    "color": {"mode": "thresholds"},
                    "thresholds": {"mode": "absolute", "steps": steps},
                    "mappings": [mappings(self.words.iter().copied()), {"type": "special", "options": no_data}],
                    "noValue": "no relay is scraped",
                },
                "overrides": [],
            },
            "options": {
                "colorMode": "background", "graphMode": "none", "justifyMode": "auto", "textMode": "auto",
                "orientation": "auto", "wideLayout": true, "showPercentChange": false,
                "percentChangeColorMode": "standard", "reduceOptions": {"calcs": ["lastNotNull"], "values": false},
            },
        })
    }
}
