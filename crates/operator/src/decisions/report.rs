//! `postrider quarantine retry`, `park` and `discard`: makes a decision and reports the result.
//!
//! A decision holds from its commit, even if this command stops waiting. The command waits for the delivery of retried
//! events, and for the outcome of stopped events that the relay may have been sending.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use postrider_lookup::running_relay::has_active_relay;
use postrider_postgres::quarantine::view;
use postrider_postgres::{Admin, Filter, ParkedEvent, RelayTarget, RowState};
use postrider_relay::OperatorAction;
use postrider_terminal::table::{self, count, escape, escape_or_dash, print_table};
use postrider_terminal::{notice, print, print_json};
use serde::Serialize;

use super::aggregate;
use super::arguments::RequestArgs;
use super::requests::{SubmittedRequest, event_results, request_progress, result_counts};
use super::unread::Unread;
use super::unread_report::UnreadJson;
use crate::exit::{EXIT_USAGE, exit_code};
use crate::selection::options::Grammar;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of events listed individually. The counts cover all events.
const LISTED_MAX: u32 = 1000;

/// The output of `--json`.
#[derive(Default, Serialize)]
struct ResultJson {
    /// `retry`, `park` or `discard`.
    verb: &'static str,
    /// False if no request was submitted, because nothing matched or `--yes` was missing.
    asked: bool,
    /// The request's rows in `postrider.command`, by id.
    requests: Vec<i64>,
    /// The number of matching events in a state to which the action applies.
    events: u64,
    /// The number of other events of the same aggregates that are also affected.
    followers: u64,
    /// The later events of those aggregates that a discard drops before the relay has stored them.
    #[serde(flatten)]
    unread: UnreadJson,
    /// The number of affected aggregates.
    aggregates: u64,
    /// The number of events per result. Null with `--no-wait`.
    became: Option<Counts>,
    /// Up to [`LISTED_MAX`] individual results, failures first.
    outcomes: Vec<EventJson>,
}

/// The number of events with each status. The JSON output includes zeros.
type Counts = BTreeMap<EventStatus, u64>;

#[derive(Serialize)]
struct EventJson {
    position: String,
    aggregate_type: Option<String>,
    aggregate_id: Option<String>,
    message_id: Option<String>,
    became: EventStatus,
    /// The reason why the event was quarantined.
    reason: String,
    detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum EventStatus {
    Delivered,
    Discarded,
    /// The retry was cancelled as requested.
    Parked,
    /// The retry failed.
    ParkedAgain,
    /// The retry is still in progress.
    Released,
    /// The event is still parked after a discard.
    Left,
}

impl EventStatus {
    const ALL: [Self; 6] =
        [Self::Delivered, Self::Discarded, Self::Parked, Self::ParkedAgain, Self::Released, Self::Left];

    /// Interprets the state of a quarantine row after a decision. A retry has released the followers that were stored later too.
    fn of(verb: OperatorAction, state: &str) -> Self {
        match (RowState::parse(state), verb) {
            (Some(RowState::Delivered), _) => EventStatus::Delivered,
            (Some(RowState::Discarded | RowState::Cancelled), _) => EventStatus::Discarded,
            (Some(RowState::Released), _) => EventStatus::Released,
            (_, OperatorAction::Park) => EventStatus::Parked,
            (_, OperatorAction::Retry) => EventStatus::ParkedAgain,
            (_, OperatorAction::Discard) => EventStatus::Left,
        }
    }

    fn describe(self, sender: Sender) -> &'static str {
        match self {
            EventStatus::Delivered => "delivered",
            EventStatus::Discarded => "discarded",
            EventStatus::Parked => "quarantined",
            EventStatus::ParkedAgain => "quarantined again",
            EventStatus::Released if sender == Sender::Absent => "waiting for a relay",
            EventStatus::Released => "being sent",
            EventStatus::Left => "left in quarantine",
        }
    }
}

/// Whether a relay is there to send released events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Present,
    Absent,
}

impl Sender {
    async fn of(admin: &Admin, target: &RelayTarget) -> Self {
        let is_absent = matches!(has_active_relay(admin, target).await, Ok(false));
        if is_absent { Self::Absent } else { Self::Present }
    }
}

/// Formats the non-zero counts.
fn describe_counts(counts: &Counts, sender: Sender) -> String {
    let parts = counts.iter().filter(|(_, events)| **events > 0);
    parts
        .map(|(status, events)| format!("{events} {}", status.describe(sender)))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Reports what `discard --yes` would discard.
pub(crate) async fn preview_discard(
    admin: &Admin,
    target: &RelayTarget,
    filter: &Filter,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let mut totals = view::parked_totals(admin, target.slot(), filter).await?;
    let mut unread = UnreadJson::default();
    if totals.events > 0 {
        unread = UnreadJson::with_notices(Box::pin(Unread::followers(admin, target, filter)).await);
        // The search has given the relay time to store further events.
        totals = view::parked_totals(admin, target.slot(), filter).await?;
    }
    let output = ResultJson {
        unread,
        verb: OperatorAction::Discard.as_str(),
        events: totals.events,
        aggregates: totals.aggregates,
        ..ResultJson::default()
    };
    if totals.events == 0 {
        return report_no_match(OperatorAction::Discard, &output, json);
    }
    let bytes = table::bytes(totals.bytes);
    let parts = match unread.events {
        0 => bytes,
        events => format!("{} stored, with {bytes}, and {events} that the relay has not read", totals.events),
    };
    notice(&format!(
        "discarding loses {} of {} ({parts}) permanently: no consumer will receive them; add \
         --yes to confirm",
        count(totals.events + unread.events, "event"),
        count(totals.aggregates, "aggregate"),
    ));
    if json {
        print_json(&output)?;
    }
    Ok(ExitCode::from(EXIT_USAGE))
}

/// Waits for the outcome of a submitted request, and prints the result.
pub(crate) async fn report(
    admin: &Admin,
    target: &RelayTarget,
    verb: OperatorAction,
    filter: &Filter,
    request: &SubmittedRequest,
    args: &RequestArgs<impl Grammar>,
) -> anyhow::Result<ExitCode> {
    let json = args.output.json;
    let mut output = ResultJson {
        verb: verb.as_str(),
        asked: !request.commands.is_empty(),
        requests: request.commands.clone(),
        events: request.events,
        followers: request.followers,
        aggregates: request.aggregates,
        ..ResultJson::default()
    };
    if !output.asked {
        return report_no_match(verb, &output, json);
    }
    if verb == OperatorAction::Discard {
        output.unread =
            UnreadJson::with_notices(Box::pin(Unread::discarded_by(admin, target, filter, request)).await);
    }
    if !json {
        print(&format!("{}\n", describe_request(verb, request, output.unread.events)))?;
    }
    if verb == OperatorAction::Retry && Sender::of(admin, target).await == Sender::Absent {
        notice("no relay is running; the request is stored, and holds even if you interrupt this command");
    }
    let Some(wait) = args.waiting.limit() else {
        return if json { print_json(&output).map(|()| ExitCode::SUCCESS) } else { Ok(ExitCode::SUCCESS) };
    };
    let result = async {
        let is_settled = wait_for_result(admin, request, wait).await?;
        let mut counts = Counts::from(EventStatus::ALL.map(|status| (status, 0)));
        for group in result_counts(admin, request).await? {
            *counts.entry(EventStatus::of(verb, &group.state)).or_default() += group.events;
        }
        anyhow::Ok((is_settled, counts, event_results(admin, request, LISTED_MAX).await?))
    };
    let (is_settled, counts, outcomes) =
        result.await.with_context(|| format!("wait for the result of {}", request_ids(request)))?;
    let sender = Sender::of(admin, target).await;
    let became = |event: &ParkedEvent| EventStatus::of(verb, &event.state);
    if json {
        output.outcomes =
            outcomes.into_iter().map(|outcome| EventJson::of(became(&outcome), outcome)).collect();
        output.became = Some(counts.clone());
        print_json(&output)?;
    } else {
        print_table(&HEADER, outcomes.iter().map(|outcome| cells(outcome, became(outcome), sender)))?;
        print(&format!("{}\n", describe_counts(&counts, sender)))?;
        let remaining = (request.events + output.unread.events).saturating_sub(counts.values().sum());
        if output.unread.events > 0 && remaining > 0 {
            print(&format!("{remaining} more will be discarded when the relay catches up\n"))?;
        }
    }
    let mut failures = failures(verb, &counts, wait, sender);
    if !is_settled {
        failures.push(format!(
            "after {} s an event may still be at the broker, and becomes delivered if RabbitMQ confirms it; see postrider \
             status, and postrider find for the result",
            wait.as_secs()
        ));
    }
    for failure in &failures {
        notice(failure);
    }
    Ok(exit_code(failures.is_empty()))
}

/// Polls until the request is complete or `wait` expires. Returns whether the relay has settled the request.
async fn wait_for_result(admin: &Admin, request: &SubmittedRequest, wait: Duration) -> anyhow::Result<bool> {
    let deadline = Instant::now() + wait;
    loop {
        let began = Instant::now();
        let progress = request_progress(admin, request).await?;
        let finished = progress.released == 0 && progress.is_settled;
        let now = Instant::now();
        if finished || now >= deadline {
            return Ok(progress.is_settled);
        }
        // Polling a large request is expensive, so limit it to a fifth of the elapsed time.
        let pause = POLL_INTERVAL.max((now - began) * 4);
        tokio::time::sleep(pause.min(deadline - now)).await;
    }
}

fn report_no_match(verb: OperatorAction, output: &ResultJson, json: bool) -> anyhow::Result<ExitCode> {
    if json {
        return print_json(output).map(|()| ExitCode::SUCCESS);
    }
    let states = match verb {
        OperatorAction::Retry => "quarantined",
        OperatorAction::Park => "retrying",
        OperatorAction::Discard => "quarantined or retrying",
    };
    print(&format!("nothing to {}: no such event is {states}\n", output.verb))?;
    Ok(ExitCode::SUCCESS)
}

fn describe_request(verb: OperatorAction, request: &SubmittedRequest, unread: u64) -> String {
    let followers = match request.followers {
        0 => String::new(),
        1 => ", and 1 event that waits behind them".to_owned(),
        many => format!(", and {many} events that wait behind them"),
    };
    let aggregates = match request.aggregates {
        0 => String::new(),
        some => format!(", with {}", count(some, "aggregate")),
    };
    let events = count(request.events + unread, "event");
    let unread =
        if unread == 0 { String::new() } else { format!(" ({unread} of them not read by the relay yet)") };
    format!("{}: {} {events}{unread}{followers}{aggregates}", request_ids(request), verb.as_str())
}

fn request_ids(request: &SubmittedRequest) -> String {
    match &*request.commands {
        [first, .., last] => format!("requests {first} to {last}"),
        [only] => format!("request {only}"),
        [] => "no request".to_owned(),
    }
}

const HEADER: [&str; 5] = ["position", "aggregate", "id", "became", "detail"];

fn cells(event: &ParkedEvent, became: EventStatus, sender: Sender) -> Vec<String> {
    let detail = match became {
        EventStatus::ParkedAgain => format!("{}: {}", event.reason, escape(&event.detail)),
        _ => "-".to_owned(),
    };
    vec![
        event.position.to_string(),
        aggregate(event),
        escape_or_dash(event.message_id.as_deref()),
        became.describe(sender).to_owned(),
        detail,
    ]
}

impl EventJson {
    fn of(became: EventStatus, event: ParkedEvent) -> Self {
        Self {
            position: event.position.to_string(),
            became,
            aggregate_type: event.aggregate_type,
            aggregate_id: event.aggregate_id,
            message_id: event.message_id,
            reason: event.reason,
            detail: event.detail,
        }
    }
}

/// Describes each way in which the result differs from the request. Empty on success.
fn failures(verb: OperatorAction, counts: &Counts, wait: Duration, sender: Sender) -> Vec<String> {
    let wait_s = wait.as_secs();
    let describe = |(status, events): (&EventStatus, &u64)| {
        let events = count(*events, "event");
        Some(match status {
            EventStatus::Released if sender == Sender::Absent => {
                format!("no relay is running, so {events} will be sent when one starts; see postrider status")
            }
            EventStatus::Released => {
                format!("after {wait_s} s {events} still being sent; see postrider quarantine list")
            }
            EventStatus::ParkedAgain => {
                format!("{events} failed and went back to the quarantine: fix the cause, then retry")
            }
            EventStatus::Left => {
                format!("the relay has read the request and left {events} in quarantine; see its log")
            }
            EventStatus::Discarded if verb != OperatorAction::Discard => {
                format!("{events} discarded by another request")
            }
            EventStatus::Delivered if verb == OperatorAction::Discard => {
                format!("{events} delivered before the discard could stop it")
            }
            // Cancelling a retry is expected to leave some events delivered.
            EventStatus::Delivered | EventStatus::Discarded | EventStatus::Parked => return None,
        })
    };
    counts.iter().rev().filter(|(_, events)| **events > 0).filter_map(describe).collect()
}
