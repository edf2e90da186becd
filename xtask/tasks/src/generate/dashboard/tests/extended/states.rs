//! Evaluates the panels' queries in Prometheus for each state of a deployment, and checks what the panels show.

use serde_json::{Value, json};

use super::{find_panel, promtool, select_all};
use crate::generate::dashboard::panel::RELAY_STATES;

const OVERVIEW: [&str; 5] = ["Relays", "Oldest waiting event", "Quarantine", "Gaps", "Retained WAL"];
const DEPLOYMENT: &str = "{database='shop', slot='s'}";

/// The gauges that every relay has, with their values while all is well.
const GAUGES: [(&str, &str); 11] = [
    ("lag_seconds", "0"),
    ("oldest_unconfirmed_seconds", "0"),
    ("oldest_spilled_seconds", "0"),
    ("oldest_pending_seconds", "0"),
    ("scheduled_late_seconds", "0"),
    ("quarantine_events", "0"),
    ("gaps", "0"),
    ("slot_retained_bytes", "0"),
    ("slot_safe_bytes", "+Inf"),
    ("in_flight_events", "0"),
    ("spill_limit_bytes", "0"),
];

/// A relay's state, and the gauges that differ from [`GAUGES`]. The state `gone` is that of a relay which has stopped.
type Relay<'a> = (&'a str, &'a [(&'a str, &'a str)]);

/// Builds promtool's input series for these relays. The samples cover the first two minutes of the test.
fn series(relays: &[Relay<'_>]) -> Vec<Value> {
    let mut input = Vec::new();
    for (instance, (state, changed)) in relays.iter().enumerate() {
        let mut add = |name: &str, labels: &str, value: &str| {
            let last = if *state == "gone" { "stale" } else { value };
            let series = format!("postrider_{name}{{slot='s', instance='{instance}', {labels}}}");
            input.push(json!({"series": series, "values": format!("{value} {last}")}));
        };
        add("info", "database='shop'", "1");
        for (reason, _) in RELAY_STATES {
            add("ready", &format!("reason='{reason}'"), if reason == state { "1" } else { "0" });
        }
        for (name, usual) in GAUGES {
            let value = changed.iter().find(|(other, _)| *other == name).map_or(usual, |(_, value)| *value);
            add(name, "", value);
        }
    }
    input
}

/// The check that the panel's first query has these samples at this minute.
fn check(panel: &Value, minute: u32, samples: &[(&str, i64)]) -> Value {
    let expression = select_all(panel["targets"][0]["expr"].as_str().expect("an expression"));
    let samples: Vec<Value> =
        samples.iter().map(|(labels, value)| json!({"labels": labels, "value": value})).collect();
    json!({"expr": expression, "eval_time": format!("{minute}m"), "exp_samples": samples})
}

/// Returns the value for which a panel of the overview shows `text`, and the colour that it then has.
fn value_and_colour<'a>(panel: &'a Value, text: &str) -> (i64, &'a Value) {
    let settings = &panel["fieldConfig"]["defaults"];
    let words = settings["mappings"][0]["options"].as_object().expect("mappings");
    if let Some((value, word)) = words.iter().find(|(_, word)| word["text"] == text) {
        return (value.parse().expect("a number"), &word["color"]);
    }
    let value = text.parse().unwrap_or_else(|_| panic!("{} never shows {text}", panel["title"]));
    let steps = settings["thresholds"]["steps"].as_array().expect("thresholds");
    (value, &steps.iter().rfind(|step| step["value"].as_i64() <= Some(value)).expect("a step")["color"])
}

/// The test that the overview shows these texts. Those with an exclamation mark are red.
fn overview_test(panels: &[Value], relays: &[Relay<'_>], shown: &str) -> Value {
    assert_eq!(shown.split(", ").count(), panels.len(), "{shown}");
    let mut checks = Vec::new();
    for (panel, text) in panels.iter().zip(shown.split(", ")) {
        let (value, colour) = value_and_colour(panel, text.trim_end_matches('!'));
        let expected = match text {
            "unknown" => "gray",
            _ if text.ends_with('!') => "red",
            _ => "green",
        };
        assert_eq!(colour, expected, "{} for {relays:?}", panel["title"]);
        checks.push(check(panel, 1, &[(DEPLOYMENT, value)]));
    }
    json!({"name": format!("{relays:?}"), "interval": "1m", "input_series": series(relays), "promql_expr_test": checks})
}

fn expect_success(tests: &[Value]) {
    assert!(promtool("test", &json!({"tests": tests}).to_string()).contains("SUCCESS"));
}

#[test]
fn the_overview_is_green_only_if_all_is_well() {
    const STANDBY: Relay<'_> = ("standby", &[]);
    let cases: &[(&[Relay<'_>], &str)] = &[
        (&[("ready", &[("slot_retained_bytes", "500")]), STANDBY], "ready, 0, 0, 0, 500"),
        (&[("gone", &[]), ("ready", &[])], "ready, 0, 0, 0, 0"),
        (&[("ready", &[]), ("broker", &[])], "ready, 0, 0, 0, 0"),
        // A former active relay keeps the figures that it saw last.
        (&[("ready", &[]), ("standby", &[("gaps", "1"), ("slot_safe_bytes", "-1")])], "ready, 0, 0, 0, 0"),
        (&[("ready", &[("oldest_unconfirmed_seconds", "59")])], "ready, 59, 0, 0, 0"),
        (&[("ready", &[("lag_seconds", "90"), ("oldest_unconfirmed_seconds", "4")])], "ready, 90!, 0, 0, 0"),
        (&[("ready", &[("oldest_spilled_seconds", "60")])], "ready, 60!, 0, 0, 0"),
        (&[("ready", &[("oldest_pending_seconds", "70")])], "ready, 70!, 0, 0, 0"),
        (&[("ready", &[("scheduled_late_seconds", "80")])], "ready, 80!, 0, 0, 0"),
        (&[("ready", &[("quarantine_events", "1")]), STANDBY], "ready, 0, 1!, 0, 0"),
        (&[("ready", &[("gaps", "1")]), STANDBY], "ready, 0, 0, 1!, 0"),
        (&[("ready", &[("slot_retained_bytes", "10737418240")])], "ready, 0, 0, 0, 10737418240!"),
        (&[("ready", &[("slot_retained_bytes", "70"), ("slot_safe_bytes", "30")])], "ready, 0, 0, 0, 70"),
        (
            &[("ready", &[("slot_retained_bytes", "80"), ("slot_safe_bytes", "20")])],
            "ready, 0, 0, 0, near its limit!",
        ),
        (&[("saturated", &[]), STANDBY], "saturated!, 0, 0, 0, 0"),
        (&[("stalled", &[("oldest_unconfirmed_seconds", "90")]), STANDBY], "stalled!, 90!, 0, 0, 0"),
        (&[("held", &[]), STANDBY], "held!, 0, 0, 0, 0"),
        (&[("blocked", &[]), STANDBY], "blocked!, 0, 0, 0, 0"),
        (&[("broker", &[("in_flight_events", "3")]), ("broker", &[])], "broker!, 0, 0, 0, 0"),
        (&[("broker", &[("spill_limit_bytes", "1000")])], "broker!, 0, 0, 0, 0"),
        (&[("broker", &[("quarantine_events", "2")])], "broker!, unknown, 2!, unknown, unknown"),
        (
            &[("postgres", &[("gaps", "1"), ("slot_retained_bytes", "500")])],
            "postgres!, unknown, unknown, 1!, unknown",
        ),
        (&[("draining", &[]), STANDBY], "draining!, unknown, unknown, unknown, unknown"),
        (&[("starting", &[])], "starting!, unknown, unknown, unknown, unknown"),
        (&[("gone", &[]), STANDBY], "only standbys!, unknown, unknown, unknown, unknown"),
        (&[("gone", &[])], "absent!, unknown, unknown, unknown, unknown"),
    ];
    let panels = OVERVIEW.map(find_panel);
    let tests: Vec<Value> =
        cases.iter().map(|(relays, shown)| overview_test(&panels, relays, shown)).collect();
    expect_success(&tests);
}

#[test]
fn the_graph_of_the_quarantine_shows_zero_only_if_an_active_relay_reports_it() {
    let panel = find_panel("Events in quarantine");
    let test = |relays: &[Relay<'_>], samples: &[(&str, i64)]| json!({"interval": "1m", "input_series": series(relays), "promql_expr_test": [check(&panel, 1, samples)]});
    expect_success(&[
        test(&[("ready", &[]), ("standby", &[])], &[(DEPLOYMENT, 0)]),
        test(&[("ready", &[("quarantine_events", "3")]), ("standby", &[])], &[(DEPLOYMENT, 3)]),
        test(&[("gone", &[("quarantine_events", "3")]), ("standby", &[])], &[]),
        test(&[("postgres", &[])], &[]),
    ]);
}

#[test]
fn outages_are_counted_exactly_and_without_standbys() {
    let outages = |labels: &str, values: &str| json!({"series": format!("postrider_sessions_total{{slot='s', instance='0', {labels}}}"), "values": values});
    let input = [
        json!({"series": "postrider_info{slot='s', instance='0', database='shop'}", "values": "1x6"}),
        outages("side='postgres', reason='standby'", "0 1 2 3 4 5 6"),
        outages("side='broker', reason='tls'", "0x6"),
        // Two outages, a failed scrape, and a restart that is followed by another outage.
        outages("side='broker', reason='closed'", "0 2 2 stale 2 1 1"),
    ];
    let panel = find_panel("Outages");
    let closed = "{database='shop', slot='s', side='broker', reason='closed'}";
    let checks = [
        check(&panel, 1, &[(closed, 2)]),
        check(&panel, 2, &[]),
        check(&panel, 4, &[]),
        check(&panel, 5, &[(closed, 1)]),
        check(&panel, 6, &[]),
    ];
    expect_success(&[json!({"interval": "1m", "input_series": input, "promql_expr_test": checks})]);
}

#[test]
fn the_timeline_has_the_state_of_each_relay() {
    let panel = find_panel("State of the relays");
    let value = |state: &str| value_and_colour(&panel, state).0;
    let [first, second, third] =
        [0, 1, 2].map(|instance| format!("{{database='shop', slot='s', instance='{instance}'}}"));
    let input = series(&[("ready", &[]), ("broker", &[]), ("standby", &[])]);
    let samples = [(&*first, value("ready")), (&*second, value("broker")), (&*third, value("standby"))];
    expect_success(&[
        json!({"interval": "1m", "input_series": input, "promql_expr_test": [check(&panel, 1, &samples)]}),
    ]);
}
