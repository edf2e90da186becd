//! Formats the output of `postrider status` as text.

use std::collections::BTreeMap;
use std::fmt::Display;

use postrider_lookup::routes;
use postrider_postgres::Undelivered;
use postrider_service::health::{Failing, LimitingAggregate, NAMES_HIDDEN};
use postrider_service::http::status::{self, Status};
use postrider_terminal::color::{self, title};
use postrider_terminal::table::{self, escape, escape_lines, or_dash};

use super::{LeftOutSearch, Report};
use crate::relay_status::{self, polls};

/// A healthy relay often has a lag below this number of seconds.
const NOTABLE_LAG_S: f64 = 1.0;

/// Formats one property per line. `name` is the configured slot.
pub(super) fn page(report: &Report, name: &str) -> String {
    let bytes = |count: Option<u64>| count.map_or_else(|| "unknown".to_owned(), table::bytes);
    let mut lines: Vec<(&str, String)> = Vec::new();
    match (&report.slot, &report.postgres_error) {
        _ if report.is_before_init => {}
        (Some(slot), _) => {
            let user =
                slot.active_pid.map_or_else(|| "inactive".to_owned(), |pid| format!("read by pid {pid}"));
            let status = slot.wal_status.as_deref().unwrap_or("unknown");
            lines.push(("slot", format!("{} ({user}; WAL {status})", slot.name)));
            let confirmed = or_dash(slot.confirmed_flush_lsn.as_ref());
            lines.push(("position", format!("{confirmed}, the server is at {}", slot.server_lsn)));
            lines.push(("lag", bytes(slot.lag_bytes)));
            let safe = slot.safe_bytes.map_or_else(
                || "no limit".to_owned(),
                |safe| format!("lost after {} more", table::bytes(safe.max(0))),
            );
            lines.push(("retained", format!("{} ({safe})", bytes(slot.retained_bytes))));
        }
        (None, Some(error)) => {
            let label = if report.relay.as_ref().is_some_and(polls) { "source" } else { "slot" };
            lines.push((label, format!("unknown: failed to {error}")));
        }
        (None, None) => match &report.polling {
            Some(polling) => lines.extend(polling_lines(polling, name)),
            None => lines.push(("slot", format!("{name} does not exist"))),
        },
    }
    for trouble in report.trouble.iter().chain(&report.gap_summary) {
        lines.push(("trouble", format!("{}: {}", trouble.what, trouble.why)));
        lines.extend(trouble.cure.iter().map(|cure| ("cure", cure.clone())));
    }
    if report.is_before_init {
        return render(&lines);
    }
    let warnings = report.table_warnings.iter().chain(&report.unread_slots);
    lines.extend(warnings.map(|warning| ("warning", format!("{}: {}", warning.what, warning.why))));
    if let Some(quarantine) = &report.quarantine {
        lines.push(("quarantine", quarantine_summary(quarantine)));
    } else if let Some(error) = &report.quarantine_error {
        // The first line describes the problem. The rest are fixes.
        lines.push(("quarantine", format!("unknown: {}", error.lines().next().unwrap_or_default())));
    }
    if let Some(unmarked) =
        report.unmarked.as_ref().filter(|unmarked| unmarked.rows > 0 || unmarked.error.is_some())
    {
        let cause = unmarked
            .error
            .as_deref()
            .and_then(|error| error.lines().next())
            .map(|error| format!(": {error}"));
        lines.push(("unmarked", table::count(unmarked.rows, "delivered row") + &cause.unwrap_or_default()));
    }
    lines.extend(left_out_lines(&report.search));
    match (&report.relay, &report.relay_error) {
        (Some(relay), _) => lines.extend(relay_lines(relay)),
        (None, error) => lines.push(("relay", or_dash(error.as_ref()))),
    }
    render(&lines) + &report.consumers.as_ref().map_or_default(super::consumers::text)
}

fn render(lines: &[(&str, String)]) -> String {
    lines.iter().map(|(name, value)| title(&format!("{name:<10}")) + " " + &colorize(name, value)).collect()
}

fn left_out_lines(search: &LeftOutSearch) -> impl Iterator<Item = (&'static str, String)> {
    let counts = search.left_out.iter().map(|found| {
        format!(
            "at least {} of {}; postrider doctor says what to do",
            table::count(found.rows, "row"),
            found.table
        )
    });
    let error = search.left_out_error.iter().filter_map(|error| error.lines().next());
    counts
        .chain(error.map(|error| format!("an unknown number of rows: {error}")))
        .map(|text| ("left out", text))
}

fn polling_lines(polling: &super::PollingStatus, name: &str) -> [(&'static str, String); 3] {
    let lease = if polling.active { "a relay has the lease" } else { "inactive" };
    let pending = match polling.pending_events {
        0 => "0 events".to_owned(),
        events => format!(
            "{}, the oldest for {:.1} s",
            table::count(events, "event"),
            polling.oldest_pending_seconds
        ),
    };
    [
        ("source", format!("polling as {name} ({lease})")),
        ("position", polling.confirmed.clone()),
        ("pending", pending),
    ]
}

fn colorize(name: &str, value: &str) -> String {
    // The value may contain text from a server.
    let value = escape_lines(value);
    match name {
        "trouble" | "failing" => color::error(&value),
        "slot" | "source" if value.starts_with("unknown: ") => color::error(&value),
        "relay" | "broker" | "quarantine" => color::state(&value),
        _ => value,
    }
}

fn quarantine_summary(quarantine: &Undelivered) -> String {
    let Undelivered { parked, released, reasons, complete } = quarantine;
    if *parked + *released == 0 {
        return "empty".to_owned();
    }
    let more = if *complete { "" } else { ", and more" };
    format!("{parked} quarantined, {released} retrying{more} ({})", by_reason(reasons))
}

fn by_reason(counts: &BTreeMap<String, impl Display>) -> String {
    let parts: Vec<String> = counts.iter().map(|(reason, count)| format!("{reason} {count}")).collect();
    parts.join(", ")
}

fn relay_lines(relay: &Status) -> Vec<(&'static str, String)> {
    let state = match &relay.reason {
        None => "ready".to_owned(),
        // Earlier releases repeat the reason if they have no detail.
        Some(reason) if relay.detail.is_empty() || relay.detail == *reason => format!("not ready: {reason}"),
        Some(reason) if reason == "saturated" && relay.paused.is_some() => format!("not ready: {reason}"),
        Some(reason) => format!("not ready: {reason}: {}", relay.detail),
    };
    let mut lines = vec![("relay", format!("{state} (for {} s; version {})", relay.since_s, relay.version))];
    if let Some(paused) = &relay.paused {
        lines.push(("trouble", paused.describe()));
        let remedies = paused.remedies(&relay.spilled.unwrap_or_default());
        lines.extend(remedies.into_iter().map(|remedy| ("cure", remedy)));
    }
    lines.extend(relay.failing.iter().flat_map(failing_lines));
    if relay.anonymous
        && (!relay.failing.is_empty() || relay.paused.is_some() || relay.limiting_aggregate.is_some())
    {
        lines.push(("note", NAMES_HIDDEN.to_owned()));
    }
    lines.extend(relay.broker.clone().map(|broker| ("broker", broker)));
    if let Some(lag) = relay.lag_s.filter(|lag| *lag >= NOTABLE_LAG_S) {
        lines.push(("delay", format!("{lag:.1} s behind the commits")));
    }
    if let Some(outstanding) = &relay.outstanding {
        let oldest =
            outstanding.oldest_s.map_or_else(String::new, |age| format!(", the oldest for {age:.1} s"));
        let size = table::bytes(outstanding.bytes as u64);
        let summary = format!(
            "{}, {size}{oldest}; {} held",
            table::count(outstanding.events as u64, "event"),
            outstanding.held
        );
        lines.push(("in flight", summary));
    }
    lines.extend(waiting_lines(relay));
    if relay.pruning_stopped {
        let trouble = "the last attempt to prune failed or was held back; the relay's log has the cause";
        lines.push(("trouble", trouble.to_owned()));
    }
    let status::Events { published, published_per_s, retried, .. } = &relay.events;
    let rate = format!(
        "{} in {} s, now {published_per_s} per second",
        table::count(*published, "event"),
        relay.uptime_s
    );
    lines.push(("published", rate));
    if let Some(aggregate) = &relay.limiting_aggregate {
        let (name, queued) = (escape(&aggregate.name()), aggregate.queued_events);
        lines.push(("limited by", format!("aggregate {name}, with {queued} events queued")));
        lines.push(("cause", LimitingAggregate::CAUSE.to_owned()));
        lines.extend(LimitingAggregate::OPTIONS.map(|option| ("option", option.to_owned())));
    }
    if !retried.is_empty() {
        let attempts: u64 = retried.values().sum();
        let summary =
            format!("{} failed since the start ({})", table::count(attempts, "attempt"), by_reason(retried));
        lines.push(("retried", summary));
    }
    lines
}

/// Names an event that keeps failing, with its route.
fn failing_lines(event: &Failing) -> Vec<(&'static str, String)> {
    let aggregate = event.aggregate.as_ref().map_or_else(String::new, |name| format!(" of {name}"));
    let place = event.route().map(|(exchange, key)| format!(" ({})", routes::describe(exchange, key)));
    let what =
        format!("an event{aggregate} is not delivered because {}{}", event.cause, place.unwrap_or_default());
    let cure = relay_status::cure(event).map(|cure| ("cure", escape(&cure)));
    [("failing", escape(&what))].into_iter().chain(cure).collect()
}

/// The spilled and the scheduled events, if there are any.
fn waiting_lines(relay: &Status) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    if let Some(spilled) = relay.spilled.filter(|spilled| spilled.events > 0) {
        let events = table::count(spilled.events, "event");
        let aggregates = table::count(spilled.aggregates as u64, "aggregate");
        let [size, limit] = [spilled.bytes, spilled.limit_bytes].map(table::bytes);
        let age = spilled.oldest_s.unwrap_or_default();
        lines.push((
            "spilled",
            format!("{events} of {aggregates}, {size} of {limit}, the oldest for {age:.1} s"),
        ));
    }
    if let Some(scheduled) = relay.scheduled.filter(|scheduled| scheduled.events > 0) {
        let events = table::count(scheduled.events, "event");
        let late = scheduled.late_s;
        let due = if late > 0.0 { format!("the oldest {late:.1} s late") } else { "none due".to_owned() };
        lines.push(("scheduled", format!("{events}, {due}")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::{Problem, SlotStatus};
    use postrider_service::health::{Paused, sample};

    #[test]
    fn retries_are_listed_by_reason() {
        let relay = serde_json::json!({
            "version": "1", "slot": "postrider", "ready": true, "detail": "", "since_s": 7, "uptime_s": 9,
            "lsn": {}, "slot_bytes": {},
            "events": {
                "published": 5, "retried": {"nacked": 3, "unrouted": 12}, "held": {}, "ignored": {},
            },
        });
        let lines = relay_lines(&serde_json::from_value(relay).unwrap());
        assert_eq!(
            lines.last().unwrap(),
            &("retried", "15 attempts failed since the start (nacked 3, unrouted 12)".to_owned())
        );
    }

    #[test]
    fn a_saturated_relay_is_shown_with_its_cause_and_its_waiting_events() {
        let mut relay: Status = serde_json::from_value(serde_json::json!({
            "version": "1", "slot": "postrider", "ready": false, "reason": "saturated", "detail": "saturated",
            "since_s": 7, "uptime_s": 9, "lsn": {}, "slot_bytes": {},
            "events": {"published": 5, "retried": {}, "held": {}, "ignored": {}},
        }))
        .unwrap();
        assert_eq!(relay_lines(&relay)[0].1, "not ready: saturated (for 7 s; version 1)");

        let waiting = sample::waiting();
        (relay.spilled, relay.scheduled) = (Some(waiting.spilled), Some(waiting.scheduled));
        relay.paused =
            Some(Paused { aggregate: Some("order/42".to_owned()), events: 9, ..Paused::default() });
        let lines = relay_lines(&relay);
        assert!(lines[1].1.contains("9 events of aggregate order/42"), "{lines:?}");
        assert_eq!(lines[2].1, "20000 events of 3 aggregates, 8.0 MB of 1.0 GB, the oldest for 67.0 s");
        assert_eq!(lines[3].1, "1500 events, the oldest 2.5 s late");
    }

    #[test]
    fn database_status_is_shown_when_the_relay_is_unreachable() {
        let slot = SlotStatus {
            name: "postrider".to_owned(),
            active_pid: Some(7),
            wal_status: Some("reserved".to_owned()),
            confirmed_flush_lsn: Some("0/10".to_owned()),
            restart_lsn: None,
            server_lsn: "0/800".to_owned(),
            lag_bytes: Some(2032),
            retained_bytes: None,
            safe_bytes: None,
        };
        let mut report = Report {
            slot: Some(slot),
            source: None,
            polling: None,
            postgres_error: None,
            trouble: None,
            gaps: Vec::new(),
            gap_summary: None,
            unread_slots: Vec::new(),
            table_warnings: Vec::new(),
            search: LeftOutSearch::default(),
            is_before_init: false,
            consumers: None,
            quarantine: Some(Undelivered {
                parked: 12,
                released: 3,
                reasons: [("follower".to_owned(), 10), ("unrouted".to_owned(), 5)].into(),
                complete: true,
            }),
            unmarked: None,
            quarantine_error: None,
            relay: None,
            relay_error: Some("no relay answers".to_owned()),
        };
        assert_eq!(
            page(&report, "postrider"),
            "slot       postrider (read by pid 7; WAL reserved)\n\
             position   0/10, the server is at 0/800\n\
             lag        1.9 kB\n\
             retained   unknown (no limit)\n\
             quarantine 12 quarantined, 3 retrying (follower 10, unrouted 5)\n\
             relay      no relay answers\n"
        );
        report.slot = None;
        report.quarantine = None;
        report.quarantine_error = Some("count the quarantine: no right\n  cure: x".to_owned());
        report.trouble = Some(Problem {
            what: "the slot does not exist".to_owned(),
            why: "there is nothing to read".to_owned(),
            cure: vec!["postrider init".to_owned()],
        });
        assert_eq!(
            page(&report, "postrider"),
            "slot       postrider does not exist\n\
             trouble    the slot does not exist: there is nothing to read\n\
             cure       postrider init\n\
             quarantine unknown: count the quarantine: no right\n\
             relay      no relay answers\n"
        );
    }
}
