//! The parts of the page, in the order of what an operator asks.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_relay::{Reason, rfc3339};

use super::icons::icon;
use super::markup::Markup;
use super::words::{self, Mark, duration, number};
use crate::http::health::{Board, SlotFigures};
use crate::logs::recent::Recent;
use crate::output::table::bytes;

/// A moment in seconds since the Unix epoch, in UTC.
pub(super) fn time(unix_s: i64) -> String {
    let text = rfc3339(unix_s).unwrap_or_default();
    format!("{} UTC", text.split('.').next().unwrap_or_default().replace('T', " "))
}

/// What the relay does now: a mark, a heading and a sentence.
pub(super) fn standing(board: &Board) -> (Mark, &'static str, &'static str) {
    if board.turns() {
        words::state(board.read().ready)
    } else {
        (
            Mark::Bad,
            "Standing still",
            "The relay answers, but has not worked for ten seconds. Restart it if that lasts.",
        )
    }
}

/// What the relay does, since when and why.
pub(super) fn state(page: &mut Markup, board: &Board, now: i64) {
    let (mark, heading, sentence) = standing(board);
    let since = board.since();
    page.tag(match mark {
        Mark::Good => "<section class=\"state good\">",
        Mark::Idle => "<section class=\"state idle\">",
        Mark::Bad => "<section class=\"state bad\">",
    });
    page.tag(icon(mark)).tag("<div><div aria-live=\"polite\"><h1>").text(heading).tag("</h1></div><p>");
    page.text(sentence).tag("</p>");
    let health = board.read();
    if let Err(reason) = health.ready
        && health.detail != reason.as_str()
    {
        page.tag("<p class=\"why\">").text(&health.detail).tag("</p>");
    }
    let start = now.saturating_sub(i64::try_from(since.as_secs()).unwrap_or(i64::MAX));
    page.tag("<p class=\"since\">For ").text(duration(Duration::from_secs(since.as_secs())));
    page.tag(", since <time>").text(time(start)).tag("</time></p></div></section>");
}

/// The figures that tell whether it keeps up.
pub(super) fn figures(page: &mut Markup, board: &Board) {
    let health = board.read();
    let (relay, slot) = (health.relay.as_ref(), health.slot.as_ref());
    let size = |count: u64| bytes(i64::try_from(count).unwrap_or(i64::MAX));
    page.tag("<section><h2>Now</h2><table class=\"figures\"><tbody>");
    let behind = slot.and_then(SlotFigures::lag_bytes).map(|lag| format!("{} behind", size(lag)));
    let kept = slot.and_then(SlotFigures::retained_bytes).map(|kept| format!("{} of log kept", size(kept)));
    let safe =
        slot.and_then(|slot| slot.safe_bytes).map(|safe| format!("lost after {} more", bytes(safe.max(0))));
    let lag = [behind, kept, safe].into_iter().flatten().collect::<Vec<_>>().join(", ");
    figure(page, "Lag", &known(health.lag().map(duration)), &lag);
    let published = relay.map_or(0, |relay| relay.counters.published);
    let rate = board.published_per_second();
    let rate = if rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") };
    let since = format!("{} since the start", number(published));
    figure(page, "Events a second", &known(relay.map(|_| rate)), &since);
    let in_flight = relay.map(|relay| number(relay.in_flight_events as u64));
    let held = relay.map_or(0, |relay| relay.in_flight_bytes);
    figure(page, "Events in flight", &known(in_flight), &size(held as u64));
    let (oldest, note) = match relay.map(|relay| relay.oldest) {
        Some(Some(age)) => (duration(age), "since it was read"),
        Some(None) => ("none".to_owned(), ""),
        None => (known(None), ""),
    };
    figure(page, "Oldest outstanding event", &oldest, note);
    page.tag("</tbody></table></section>");
}

fn known(value: Option<String>) -> String {
    value.unwrap_or_else(|| "unknown".to_owned())
}

fn figure(page: &mut Markup, name: &'static str, value: &str, note: &str) {
    page.tag("<tr><th scope=\"row\">").tag(name);
    page.tag("</th><td><b class=\"n\">").text(value);
    page.tag("</b> <small>").text(note).tag("</small></td></tr>");
}

/// Tries that failed, by reason.
pub(super) fn retries(page: &mut Markup, board: &Board) {
    let health = board.read();
    page.tag("<section><h2>Retries since the start</h2>");
    let retried = health.relay.as_ref().map(|relay| &relay.counters.retried);
    match retried.filter(|retried| !retried.is_empty()) {
        None => drop(page.tag("<p>None.</p>")),
        Some(retried) => {
            page.tag("<table class=\"reasons\"><tbody>");
            for (reason, count) in retried {
                head(page, reason.as_str(), *count);
                page.text(words::meaning(*reason)).tag("</td></tr>");
            }
            page.tag("</tbody></table>");
        }
    }
    page.tag("</section>");
}

/// The first two cells of a row, and the beginning of the third.
fn head(page: &mut Markup, reason: &str, count: u64) {
    page.tag("<tr><th scope=\"row\">").text(reason).tag("</th><td class=\"count\"><span class=\"n\">");
    page.text(number(count)).tag("</span></td><td>");
}

/// What is in quarantine, and how to look at it and mend it.
pub(super) fn quarantine(page: &mut Markup, board: &Board, slot: &str) {
    let health = board.read();
    let relay = health.relay.as_ref().filter(|relay| !relay.quarantine_away);
    page.tag("<section><h2>Quarantine</h2>");
    match relay.map(|relay| (relay.quarantine_events, relay.parked_aggregates)) {
        None => drop(page.tag("<p>Unknown until Postgres answers.</p>")),
        Some((0, _)) => drop(page.tag("<p>Empty.</p>")),
        Some((events, aggregates)) => {
            page.tag("<p>Events that could not be delivered: <b class=\"n\">").text(number(events));
            page.tag("</b>. Aggregates held back with them: <b class=\"n\">");
            page.text(number(aggregates as u64)).tag("</b>.</p>");
            reasons(page, &board.peers().quarantine.unwrap_or_default(), slot);
        }
    }
    page.tag("</section>");
}

fn reasons(page: &mut Markup, reasons: &BTreeMap<String, u64>, slot: &str) {
    // As the commands are told it, unless it is the default.
    let slot = if slot == "postrider" { String::new() } else { format!(" --set postgres.slot={slot}") };
    let command = |page: &mut Markup, what: &str| {
        page.tag("<p class=\"command\"><code>postrider quarantine ").text(what).text(&slot);
        page.tag("</code><button type=\"button\" class=\"copy\">Copy</button></p>");
    };
    if reasons.is_empty() {
        command(page, "list");
        return;
    }
    page.tag("<table class=\"reasons\"><tbody>");
    // In the order of an event's way: those that only wait for others come last.
    let mut reasons: Vec<_> = reasons.iter().collect();
    reasons.sort_by_key(|(name, _)| words::reason(name));
    for (name, events) in reasons {
        head(page, name, *events);
        let reason = words::reason(name);
        page.text(reason.map_or("", words::meaning));
        if reason != Some(Reason::Follower) {
            command(page, &format!("list --reason {name}"));
            page.tag("<p>Once the cause is mended, or the message in <code>postrider.quarantine</code>:</p>");
            command(page, &format!("retry --reason {name}"));
        }
        page.tag("</td></tr>");
    }
    page.tag("</tbody></table>");
}

/// The last warnings and errors of the log.
pub(super) fn last_lines(page: &mut Markup, recent: &Recent) {
    let lines = recent.lines();
    page.tag("<section><h2>Last warnings</h2>");
    if lines.is_empty() {
        page.tag("<p>None since the start.</p>");
    } else {
        page.tag("<table class=\"lines\"><tbody>");
        for line in lines {
            page.tag("<tr><th scope=\"row\"><time>").text(time(line.unix_s)).tag("</time>");
            page.tag(if line.is_error { " <b>error</b>" } else { "" }).tag("</th><td>");
            page.text(&line.text).tag("</td></tr>");
        }
        page.tag("</tbody></table>");
    }
    page.tag("</section>");
}

/// Who runs here, and for how long.
pub(super) fn versions(page: &mut Markup, board: &Board) {
    let peers = board.peers();
    page.tag("<section><h2>Versions</h2><table class=\"versions\"><tbody>");
    let running = format!("{}, running for {}", env!("CARGO_PKG_VERSION"), duration(board.uptime()));
    for (name, version) in
        [("Postrider", Some(running)), ("PostgreSQL", peers.postgres), ("RabbitMQ", peers.rabbitmq)]
    {
        page.tag("<tr><th scope=\"row\">").tag(name).tag("</th><td>");
        page.text(known(version)).tag("</td></tr>");
    }
    page.tag("</tbody></table></section>");
}
