//! The sections of the status page, from top to bottom.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use indicatif::HumanCount;
use postrider_relay::rfc3339;
use postrider_terminal::table::bytes;

use super::labels::{self, duration};
use super::markup::Markup;
use crate::health::{HealthState, LimitingAggregate, SlotFigures, Waiting};
use crate::logs::recent::Recent;

/// Formats a Unix timestamp in UTC.
pub(super) fn time(unix_s: i64) -> String {
    let text = rfc3339(unix_s).unwrap_or_default();
    format!("{} UTC", text.split('.').next().unwrap_or_default().replace('T', " "))
}

/// A command of Postrider with a button that copies it.
pub(super) fn command(page: &mut Markup, line: impl Display, slot: &str) {
    page.tag("<p class=\"command\"><code>").text(line);
    if slot != "postrider" {
        page.tag(" --set postgres.slot=").text(slot);
    }
    page.tag("</code><button type=\"button\" class=\"copy\">Copy</button></p>");
}

/// What can be done while reading is paused.
pub(super) fn paused(page: &mut Markup, health_state: &HealthState) {
    let spilled = health_state.waiting().unwrap_or_default().spilled;
    let remedies = health_state.paused().map_or_default(|paused| paused.remedies(&spilled));
    // The script matches elements by position, so the wrapper is always present.
    page.tag("<div>");
    if !remedies.is_empty() {
        page.tag("<section><h2>To resume reading</h2><ul>");
        for remedy in remedies {
            page.tag("<li>").text(remedy).tag("</li>");
        }
        page.tag("</ul></section>");
    }
    page.tag("</div>");
}

/// Lag, throughput and events in flight.
pub(super) fn figures(page: &mut Markup, health_state: &HealthState) {
    let health = health_state.read();
    let source = health_state.source();
    let (relay, slot) = (health.relay.as_ref(), health.wal(source));
    let size = |count: u64| bytes(i64::try_from(count).unwrap_or(i64::MAX));
    page.tag("<section><h2>Now</h2><table class=\"figures\"><tbody>");
    let behind = slot.and_then(SlotFigures::lag_bytes).map(|lag| format!("{} behind", size(lag)));
    let kept =
        slot.and_then(SlotFigures::retained_bytes).map(|kept| format!("{} of WAL retained", size(kept)));
    let safe =
        slot.and_then(|slot| slot.safe_bytes).map(|safe| format!("lost after {} more", bytes(safe.max(0))));
    let pending =
        source.pending().map(|pending| format!("{} pending in Postgres", HumanCount(pending.events)));
    let lag = [pending, behind, kept, safe].into_iter().flatten().collect::<Vec<_>>().join(", ");
    figure(page, "Lag", &or_unknown(health.lag(source).map(duration)), &lag);
    let published = relay.map_or(0, |relay| relay.counters.published);
    let rate = labels::rate(health_state.published_per_second());
    let since = format!("{} since the start", HumanCount(published));
    figure(page, "Events per second", &or_unknown(relay.map(|_| rate)), &since);
    let in_flight = relay.map(|relay| HumanCount(relay.in_flight_events as u64).to_string());
    let held = relay.map_or(0, |relay| relay.in_flight_bytes);
    figure(page, "Events in flight", &or_unknown(in_flight), &size(held as u64));
    let (oldest, note) = match relay.map(|relay| relay.oldest) {
        Some(Some(age)) => (duration(age), "since it was read"),
        Some(None) => ("none".to_owned(), ""),
        None => (or_unknown(None), ""),
    };
    figure(page, "Oldest outstanding event", &oldest, note);
    page.tag("</tbody></table></section>");
}

fn or_unknown(value: Option<String>) -> String {
    value.unwrap_or_else(|| "unknown".to_owned())
}

fn figure(page: &mut Markup, name: &'static str, value: &str, note: &str) {
    page.tag("<tr><th scope=\"row\">").tag(name);
    page.tag("</th><td><b class=\"n\">").text(value);
    page.tag("</b> <small>").text(note).tag("</small></td></tr>");
}

/// The aggregate that limits throughput, and what can be done about it.
pub(super) fn limiting_aggregate(page: &mut Markup, health_state: &HealthState) {
    // The script matches elements by position, so the wrapper is always present.
    page.tag("<div>");
    if let Some(aggregate) = health_state.limiting_aggregate() {
        page.tag("<section><h2>One aggregate limits throughput</h2><p><b>").text(aggregate.name());
        page.tag("</b> has <span class=\"n\">").text(HumanCount(aggregate.queued_events as u64));
        page.tag("</span> events queued. ").text(LimitingAggregate::CAUSE).tag("</p><ul>");
        for option in LimitingAggregate::OPTIONS {
            page.tag("<li>").text(option).tag("</li>");
        }
        page.tag("</ul></section>");
    }
    page.tag("</div>");
}

/// The spilled and scheduled events.
pub(super) fn waiting(page: &mut Markup, health_state: &HealthState) {
    page.tag("<section><h2>Waiting in Postgres</h2>");
    let Some(Waiting { spilled, scheduled }) = health_state.waiting() else {
        page.tag("<p>Known only while this relay is active.</p></section>");
        return;
    };
    let seconds = |seconds: f64| duration(Duration::try_from_secs_f64(seconds).unwrap_or_default());
    page.tag("<table class=\"reasons\"><tbody>");
    reason_row(page, "spilled", spilled.events);
    if let Some(age) = spilled.oldest_s {
        page.text(format!(
            "The oldest has waited for {}. They take up {}. ",
            seconds(age),
            bytes(spilled.bytes)
        ));
    }
    page.text(match spilled.limit_bytes {
        0 => "Spilling is off (limits.spill_bytes).".to_owned(),
        limit if spilled.at_limit => format!("The limit of {} is reached.", bytes(limit)),
        limit => format!("The limit is {}.", bytes(limit)),
    });
    page.tag("</td></tr>");
    reason_row(page, "scheduled", scheduled.events);
    if scheduled.late_s > 0.0 {
        page.text(format!("The oldest is {} late.", seconds(scheduled.late_s)));
    } else {
        page.text("None is due.");
    }
    page.tag("</td></tr></tbody></table>");
    page.tag("</section>");
}

/// Failed publish attempts by reason.
pub(super) fn retries(page: &mut Markup, health_state: &HealthState) {
    let health = health_state.read();
    page.tag("<section><h2>Retries since the start</h2>");
    let retried = health.relay.as_ref().map(|relay| &relay.counters.retried);
    match retried.filter(|retried| !retried.is_empty()) {
        None => drop(page.tag("<p>None.</p>")),
        Some(retried) => {
            page.tag("<table class=\"reasons\"><tbody>");
            for (reason, count) in retried {
                reason_row(page, reason.as_str(), *count);
                page.text(labels::meaning(*reason)).tag("</td></tr>");
            }
            page.tag("</tbody></table>");
        }
    }
    page.tag("</section>");
}

/// Writes the first two cells of a row and opens the third.
fn reason_row(page: &mut Markup, reason: &str, count: u64) {
    page.tag("<tr><th scope=\"row\">").text(reason).tag("</th><td class=\"count\"><span class=\"n\">");
    page.text(HumanCount(count)).tag("</span></td><td>");
}

/// Quarantined events by reason, with the command that lists them.
pub(super) fn quarantine(page: &mut Markup, health_state: &HealthState, slot: &str) {
    let health = health_state.read();
    let relay = health.relay.as_ref().filter(|relay| !relay.quarantine_away);
    page.tag("<section><h2>Quarantine</h2>");
    match relay.map(|relay| (relay.quarantine_events, relay.parked_aggregates)) {
        None => drop(page.tag("<p>Unknown until Postgres answers.</p>")),
        Some((0, _)) => drop(page.tag("<p>Empty.</p>")),
        Some((events, aggregates)) => {
            page.tag("<p>Events that could not be delivered: <b class=\"n\">").text(HumanCount(events));
            page.tag("</b>. Aggregates held back with them: <b class=\"n\">");
            page.text(HumanCount(aggregates as u64)).tag("</b>.</p>");
            reasons(page, &health_state.peers().quarantine.unwrap_or_default());
            command(page, "postrider quarantine list", slot);
        }
    }
    page.tag("</section>");
}

fn reasons(page: &mut Markup, reasons: &BTreeMap<String, u64>) {
    page.tag("<table class=\"reasons\"><tbody>");
    // The order of `Reason` puts followers after the failures that they wait for.
    let mut reasons: Vec<_> = reasons.iter().collect();
    reasons.sort_by_key(|(name, _)| labels::reason(name));
    for (name, events) in reasons {
        reason_row(page, name, *events);
        page.text(labels::reason(name).map_or("", labels::meaning)).tag("</td></tr>");
    }
    page.tag("</tbody></table>");
}

/// The last warnings and errors of the log, collapsed.
pub(super) fn recent_warnings(page: &mut Markup, recent: &Recent) {
    let lines = recent.lines();
    page.tag("<details id=\"warnings\"><summary>Last warnings (").text(lines.len()).tag(")</summary>");
    if lines.is_empty() {
        page.tag("<p>None since the start.</p>");
    } else {
        page.tag("<table class=\"lines\"><tbody>");
        for line in lines {
            page.tag("<tr><th scope=\"row\"><time>").text(time(line.unix_s)).tag("</time>");
            page.tag(if line.is_error { " <b>error</b>" } else { "" }).tag("</th><td>");
            page.prose(&line.text).tag("</td></tr>");
        }
        page.tag("</tbody></table>");
    }
    page.tag("</details>");
}

/// Software versions and uptime.
pub(super) fn versions(page: &mut Markup, health_state: &HealthState) {
    let peers = health_state.peers();
    page.tag("<section><h2>Versions</h2><table class=\"versions\"><tbody>");
    let running = format!("{}, running for {}", env!("CARGO_PKG_VERSION"), duration(health_state.uptime()));
    for (name, version) in
        [("Postrider", Some(running)), ("PostgreSQL", peers.postgres), ("RabbitMQ", peers.rabbitmq)]
    {
        page.tag("<tr><th scope=\"row\">").tag(name).tag("</th><td>");
        page.text(or_unknown(version)).tag("</td></tr>");
    }
    page.tag("</tbody></table></section>");
}
