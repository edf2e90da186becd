//! The banner at the top of the page: the relay's state, what is wrong, and the command to run next.
//!
//! It is written for someone who does not know Postrider, so it names no configuration keys.

use std::time::Duration;

use indicatif::HumanCount;
use postrider_relay::Reason;
use postrider_terminal::suggest::{self, Events};
use postrider_terminal::table::escape;

use super::icons::icon;
use super::labels::{self, Severity, duration};
use super::markup::Markup;
use super::sections::{command, time};
use crate::health::{DeliveryState, HealthState, NotReady, Undelivered};

/// More events would push the figures off the screen.
const EVENTS_MAX: usize = 3;

/// What the banner and the page's title say.
pub(super) struct Headline {
    pub(super) severity: Severity,
    pub(super) heading: &'static str,
    sentence: &'static str,
    ready: Result<(), NotReady>,
    detail: String,
    has_gap: bool,
    /// The number of described consumers that have a problem.
    troubled_consumers: usize,
    /// The stuck events, followed by quarantined ones.
    events: Vec<Undelivered>,
}

impl Headline {
    pub(super) fn of(health_state: &HealthState) -> Self {
        let health = health_state.read().clone();
        let (ready, mut detail) = (health.ready, health.detail);
        let has_gap = health.slot.is_some_and(|slot| slot.gaps > 0);
        let has_quarantined = health.relay.is_some_and(|relay| relay.quarantine_events > 0);
        // While a server is away, single events are not the problem.
        let is_publishing =
            matches!(ready, Ok(()) | Err(NotReady::Held | NotReady::Stalled | NotReady::Saturated));
        let mut events = if is_publishing { health_state.stuck() } else { Vec::new() };
        let is_stuck = !events.is_empty();
        if is_publishing && has_quarantined {
            events.extend(health_state.peers().quarantine_examples);
        }
        events.truncate(EVENTS_MAX);
        if let Some(paused) = health_state.paused().filter(|_| is_publishing) {
            detail = paused.describe();
        } else if ready.is_ok()
            || ready == Err(NotReady::Held)
            || (is_stuck && ready == Err(NotReady::Stalled))
        {
            detail.clear();
        }
        let consumers = health_state.peers().consumers.map_or_default(|reading| reading.list);
        let troubled_consumers = consumers.iter().filter(|consumer| !consumer.problems.is_empty()).count();
        let (severity, heading, sentence) = match ready {
            _ if !health_state.is_alive() => (
                Severity::Bad,
                "Not responding",
                "The main loop has not run for ten seconds. Restart the relay if this continues.",
            ),
            Ok(()) if has_gap => (Severity::Bad, "Events may be missing", "The relay is running."),
            Ok(()) if is_stuck => {
                (Severity::Warning, "An event is stuck", "Later events of its aggregate wait behind it.")
            }
            Ok(()) if has_quarantined => (
                Severity::Warning,
                "Streaming, with events in quarantine",
                "Some events could not be delivered. The others go to RabbitMQ as they are committed.",
            ),
            Ok(()) if troubled_consumers > 0 => (
                Severity::Warning,
                "Streaming, with consumer problems",
                "Events go to RabbitMQ as they are committed.",
            ),
            Ok(()) if health_state.peers().is_pruning_stopped => (
                Severity::Warning,
                "Streaming, but pruning has stopped",
                "Events go to RabbitMQ as they are committed, but old rows are kept. The relay's log has the cause.",
            ),
            _ => labels::state(ready),
        };
        Self { severity, heading, sentence, ready, detail, has_gap, troubled_consumers, events }
    }

    /// `since` is the time for which the readiness has not changed.
    pub(super) fn render(&self, page: &mut Markup, slot: &str, since: Duration, now: i64) {
        page.tag(match self.severity {
            Severity::Good => "<section class=\"state good\">",
            Severity::Idle => "<section class=\"state idle\">",
            Severity::Warning => "<section class=\"state warning\">",
            Severity::Bad => "<section class=\"state bad\">",
        });
        page.tag(icon(self.severity)).tag("<div><div aria-live=\"polite\"><h1>").text(self.heading);
        page.tag("</h1></div><p>").text(self.sentence).tag("</p>");
        if !self.detail.is_empty() {
            page.tag("<p class=\"why\">").prose(&self.detail).tag("</p>");
        }
        match self.ready {
            Err(NotReady::Postgres | NotReady::Broker) => command(page, "postrider doctor", slot),
            Err(NotReady::Held | NotReady::Stalled | NotReady::Saturated) if self.events.is_empty() => {
                command(page, "postrider status", slot);
            }
            _ => {}
        }
        if self.has_gap {
            page.tag("<div class=\"problem\"><p class=\"why\">There is a gap: some events may not have been sent.</p>");
            page.tag("<p>Pause your own jobs that delete outbox rows. To see the cause and the repair:</p>");
            command(page, "postrider doctor", slot);
            page.tag("</div>");
        }
        for event in &self.events {
            page.tag("<div class=\"problem\">");
            describe(page, event);
            advise(page, event, slot);
            page.tag("</div>");
        }
        if self.troubled_consumers > 0 {
            page.tag("<p class=\"why\"><a href=\"#consumers\">").text(self.troubled_consumers);
            page.tag(if self.troubled_consumers == 1 { " consumer needs" } else { " consumers need" });
            page.tag(" attention</a></p>");
        }
        let start = now.saturating_sub(i64::try_from(since.as_secs()).unwrap_or(i64::MAX));
        let is_about_events = self.ready.is_ok() && self.severity != Severity::Good;
        page.tag("<p class=\"since\">").tag(if is_about_events { "Ready for " } else { "For " });
        page.text(duration(Duration::from_secs(since.as_secs())));
        page.tag(", since <time>").text(time(start)).tag("</time></p></div></section>");
    }
}

/// The event, the cause, and the state of its delivery.
fn describe(page: &mut Markup, event: &Undelivered) {
    page.tag("<p class=\"why\">An event");
    if let Some(aggregate) = &event.aggregate {
        page.text(format_args!(" of {}", escape(aggregate)));
    }
    let next_retry = match &event.state {
        DeliveryState::Stuck { waited, retry_in } => {
            page.text(format_args!(" has waited for {}", duration(*waited)));
            match retry_in {
                Some(wait) if wait.as_secs() == 0 => "now".to_owned(),
                Some(wait) => format!("in {}", duration(*wait)),
                None if event.reason == Reason::Unconfirmed => "if no confirm arrives".to_owned(),
                None => "none while holding".to_owned(),
            }
        }
        DeliveryState::Quarantined { .. } => {
            page.tag(" is in quarantine");
            "after the fix below".to_owned()
        }
    };
    page.text(format_args!(" because {}.", event.cause())).tag("</p><dl>");
    let mut fact = |name: &'static str, value: &str| {
        page.tag("<div><dt>").tag(name).tag("</dt><dd>").text(escape(value)).tag("</dd></div>");
    };
    match (&event.aggregate, &event.message_id) {
        (Some(aggregate), _) => fact("Aggregate", aggregate),
        (None, Some(id)) => fact("Message id", id),
        (None, None) => {}
    }
    if let Some((exchange, routing_key)) = &event.route {
        fact("Exchange", if exchange.is_empty() { "(default)" } else { exchange });
        fact("Routing key", if routing_key.is_empty() { "(empty)" } else { routing_key });
    }
    fact("Attempts", &HumanCount(event.attempts).to_string());
    fact("Next retry", &next_retry);
    page.tag("</dl>");
}

/// What to do about the event, and the commands for it.
fn advise(page: &mut Markup, event: &Undelivered, slot: &str) {
    let queue = match &event.queues[..] {
        [] => "A queue of this route".to_owned(),
        [queue] => format!("The queue {queue:?}"),
        queues => format!("One of the queues \"{}\"", escape(&queues.join("\", \""))),
    };
    let is_default_exchange = event.route.as_ref().is_some_and(|(exchange, _)| exchange.is_empty());
    page.tag("<p>");
    match (event.reason, &event.state) {
        (Reason::Nacked, _) => page.text(queue).tag(" is probably full. Drain it or raise its length limit."),
        (Reason::Unconfirmed, _) => {
            page.text(queue).tag(" may have lost its majority. Bring its nodes back.")
        }
        (Reason::Unrouted, _) if is_default_exchange => {
            page.tag("Declare the queue that the routing key names.")
        }
        (Reason::Unrouted, _) => page.tag("If the routing key is right, bind a queue for it."),
        (Reason::ChannelClosed, DeliveryState::Stuck { .. }) if !event.is_refused => {
            page.tag("Check that the exchange exists and that the relay may publish to it.")
        }
        (_, DeliveryState::Quarantined { detail }) => {
            page.tag("The error was: ").prose(&escape(detail)).tag(". Fix the cause or the stored message.")
        }
        (_, DeliveryState::Stuck { .. }) => page.tag("The last warnings below have the error."),
    };
    if let DeliveryState::Quarantined { .. } = event.state {
        let retry = format!("postrider quarantine retry --reason {}", event.reason);
        page.tag(" Then run:</p>");
        command(page, &retry, slot);
        if event.reason == Reason::Unrouted {
            page.tag("<p>If it is wrong, correct it in the configuration, restart the relay, and run:</p>");
            command(page, format!("{retry} --remap"), slot);
        }
        return;
    }
    if event.reason == Reason::Unrouted {
        page.tag(" If it is wrong, correct it in the configuration and restart the relay.");
    }
    let events = match (&event.aggregate, &event.message_id) {
        (Some(aggregate), _) => Events::Aggregate(aggregate),
        (None, Some(id)) if !id.is_empty() => Events::Id(id),
        _ => {
            page.tag("</p>");
            return;
        }
    };
    page.tag(" To follow the event:</p>");
    command(page, suggest::find(events), slot);
}
