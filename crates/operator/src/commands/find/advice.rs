//! Adds what the queues reveal to an event's explanation, and chooses the next step.

use postrider_lookup::routes::{self, Route, exchange_step};
use postrider_lookup::states::{Event, REPLAY, State};
use postrider_service::health::{Failing, blames_exchange};
use postrider_terminal::suggest::{self, Events};

use crate::relay_status;

const DRAIN: &str = "let its consumer catch up, or raise its length limit; the relay retries by itself";
const ASK_STATUS: &str = "if this lasts, postrider status shows what holds the relay back";
const ASK_CONSUMER: &str = "postrider verify shows whether a consumer has handled it, and so does postrider inbox list \
    --all-states on the consumer's database";

/// `is_active` says whether a relay is running, and `failing` is what that relay reports.
pub(super) fn add(event: &mut Event, is_active: bool, failing: &[Failing]) {
    let unbound = event.routes.iter().find(|route| route.queues.as_ref().is_some_and(Vec::is_empty));
    let unbound =
        unbound.map(|route| (format!("no queue is bound for {}", route.describe()), route.binding_step()));
    let is_on_its_way = matches!(event.state, State::Pending | State::Waiting) && event.reason.is_none()
        || event.state == State::Quarantined && event.reason.is_none();
    // Each consumer has a step of its own, and one that is failing on the event gains nothing from a replay.
    let has_consumers = !event.consumers.is_empty();
    event.next_step.take_if(|step| has_consumers && step.contains(REPLAY));
    let (cause, step) = match event.state {
        _ if event.next_step.is_some() => return,
        State::Pending | State::Waiting if !is_active => {
            (Some("no relay is running".to_owned()), Some("postrider run".to_owned()))
        }
        _ if is_on_its_way => {
            match rejecting_queue(event).or(unbound).or_else(|| reported_failure(event, failing)) {
                Some((cause, step)) => (Some(cause), Some(step)),
                None => (None, Some(ASK_STATUS.to_owned())),
            }
        }
        State::Quarantined => quarantined(event, unbound.map(|(_, bind)| bind)),
        State::Delivered | State::Discarded if !event.in_outbox || event.id.is_none() || event.replay => {
            (None, None)
        }
        State::Delivered | State::Discarded if has_consumers => (None, None),
        State::Delivered => (
            unbound.map(|(cause, _)| cause + " now"),
            Some(format!("if a queue is not bound or was purged, fix that and run: {REPLAY} --queue NAME")),
        ),
        State::Discarded => (None, Some(format!("to send it after all: {REPLAY}"))),
        State::Scheduled => {
            let send = event
                .stored_at
                .map(|position| format!("to send it now: postrider scheduled send --position {position}"));
            (unbound.map(|(cause, _)| cause), send)
        }
        _ => (None, None),
    };
    event.detail.extend(cause.map(|cause| format!("; {cause}")));
    if event.state == State::Delivered && !has_consumers {
        event.detail.extend(["; ", ASK_CONSUMER]);
    }
    event.next_step = step;
}

/// What the relay reports about the event's route, or else about an earlier event of its aggregate.
fn reported_failure(event: &Event, failing: &[Failing]) -> Option<(String, String)> {
    let has_route = |failure: &&Failing| {
        event.routes.iter().any(|route| failure.route() == Some((&route.exchange, &route.routing_key)))
    };
    let has_aggregate =
        |failure: &&Failing| failure.aggregate.is_some() && failure.aggregate == event.aggregate();
    let (failure, subject) = match failing.iter().find(has_route) {
        Some(failure) => (failure, "its route"),
        None => (failing.iter().find(has_aggregate)?, "its aggregate"),
    };
    let place = failure.route().map(|(exchange, key)| routes::describe(exchange, key))?;
    let cause = format!("an event of {subject} keeps failing because {} ({place})", failure.cause);
    Some((cause, relay_status::cure(failure).unwrap_or_else(|| ASK_STATUS.to_owned())))
}

fn rejecting_queue(event: &Event) -> Option<(String, String)> {
    let mut queues = event.routes.iter().flat_map(|route| route.queues.iter().flatten());
    let queue = queues.find(|queue| queue.full || queue.down)?;
    Some(if queue.down {
        (
            format!("the queue {:?} is down", queue.name),
            "start its RabbitMQ nodes; the relay retries by itself".to_owned(),
        )
    } else {
        (format!("the queue {:?} is full", queue.name), DRAIN.to_owned())
    })
}

/// `bind` is the step that gives the event's route a queue, if it has none.
fn quarantined(event: &Event, bind: Option<String>) -> (Option<String>, Option<String>) {
    let (aggregate, position) = (event.aggregate(), event.stored_at.unwrap_or_default().to_string());
    let events = aggregate.as_deref().map_or(Events::Position(&position), Events::Aggregate);
    let (find, retry) = (suggest::find(events), suggest::quarantine_retry(events).to_string());
    let is_bound = event.queues.as_ref().is_some_and(|queues| !queues.is_empty()) && bind.is_none();
    let (cause, step) = match (event.reason.as_deref().unwrap_or_default(), &event.new_route) {
        (_, Some(route)) => (
            Some(format!(
                "the configuration now gives {route}, and the relay must have been restarted with it"
            )),
            format!("{retry} --remap"),
        ),
        ("follower", _) => (
            None,
            format!("fix or discard the earlier events that {find} shows as quarantined; then run: {retry}"),
        ),
        ("unrouted", _) if is_bound => (Some("a queue is bound now".to_owned()), retry),
        ("unrouted", _) => {
            let bind = bind.or_else(|| event.routes.first().map(Route::binding_step)).unwrap_or_default();
            (None, format!("{bind}; then run: {retry} (with --remap if the configuration has changed)"))
        }
        ("channel_closed", _) if !blames_exchange(event.detail.trim_start_matches("channel_closed: ")) => (
            Some("RabbitMQ refuses this message".to_owned()),
            format!(
                "correct the message or the broker's limit that the error names; then run: {retry} (with --remap if the \
                 configuration or the outbox row has changed)"
            ),
        ),
        ("channel_closed", _) if !event.routes.is_empty() => {
            let exchange = &event.routes[0].exchange;
            (
                Some(format!("the exchange {exchange:?} is missing, or the user may not publish to it")),
                format!(
                    "{}; then run: {retry} (with --remap if the configuration has changed)",
                    exchange_step(exchange)
                ),
            )
        }
        ("channel_closed" | "connection_closed" | "unconfirmed" | "nacked", _) => {
            (None, format!("fix the cause at the broker (see postrider doctor); then run: {retry}"))
        }
        _ => (None, format!("correct the configuration or the outbox row; then run: {retry} --remap")),
    };
    (cause, Some(step))
}
