//! `postrider replay`: asks the relay to publish outbox rows again with their original ids.

pub(crate) mod arguments;
mod choice;
mod destination;
mod forgotten;

use std::process::ExitCode;

use postrider_config::Config;
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, RelayTarget};
use postrider_terminal::table::count;
use postrider_terminal::{notice, print, print_json};
use serde::Serialize;

use self::arguments::Replay;
use self::choice::Choice;
use self::destination::Destination;
use crate::connection::connect_to_relay;
use crate::decisions::requests::check_relay_reads_requests;
use crate::exit::{exit_code, unconfirmed};
use crate::replays::control::{cancel_replay, start_replay};
use crate::replays::plan::{ReplayTo, parked_replay_rows};
use crate::replays::submission::{Interruption, Submission};
use crate::replays::{SUBMIT_TIMEOUT, explain, explain_parked, explain_unsent, window};
use crate::selection;

/// The output of `--json`.
#[derive(Default, Serialize)]
struct ResultJson {
    /// The number of matching events.
    events: usize,
    /// The number of rows skipped because they do not match `outbox.only`.
    filtered: usize,
    /// The number of events skipped because the queue is not bound for them.
    unbound: usize,
    /// The number of events skipped because `scheduled cancel` has cancelled them.
    withdrawn: usize,
    /// The number of events skipped because an operator has discarded them.
    discarded: usize,
    /// The values of `--id` whose events are not among the matching ones.
    unsent_ids: Vec<String>,
    /// The time of the latest pruned event, unless that is before the period.
    pruned_until: Option<String>,
    /// The number of matching events whose rows were deleted before they could be submitted.
    missing: u64,
    /// The number of requests submitted: 0 with `--dry-run`, and less than `events` if rows were deleted
    /// meanwhile or the replay ended early.
    asked: u64,
    /// The position after the last request, or null if none was submitted.
    end_lsn: Option<String>,
    /// Whether the relay has handled every event. Null with `--no-wait`.
    settled: Option<bool>,
    /// The number of events that were quarantined. Null with `--no-wait`.
    parked: Option<u64>,
    /// The number of events that the exchange routed to no queue. Null with `--no-wait`.
    unrouted: Option<u64>,
    /// The number of submitted events that are not due yet. Null unless the replay has settled.
    scheduled: Option<u64>,
    /// The number of submitted events that the relay has dropped because they are cancelled. Null unless the replay has
    /// settled.
    dropped: Option<u64>,
    /// Whether a signal or `--cancel` ended the replay. With `--cancel`, whether a request was submitted.
    cancelled: bool,
    /// How `--since` was understood.
    since: Option<String>,
    /// How `--until` was understood.
    until: Option<String>,
}

/// Submits one request per event, waits for the relay, and prints the result.
pub(crate) async fn replay(config: &Config, replay: &Replay) -> anyhow::Result<ExitCode> {
    if replay.cancel {
        return cancel_replays(config, replay.output.json).await;
    }
    replay.filter.require("events to replay")?;
    selection::check_aggregates(config, &replay.filter.aggregate)?;
    let target = selection::target(config, replay.filter.table.as_ref())?;
    let admin = connect_to_relay(config, Intent::UseTables).await?;
    preflight::require_set_up(&admin).await?;
    let destination = Destination::find(&admin, config, replay).await?;
    let (mut choice, output) =
        Box::pin(choice::choose(&admin, &target, config, replay, &destination)).await?;
    match Box::pin(forgotten::check(&admin, config, replay, &mut choice.plan)).await? {
        Some(problem) if !replay.dry_run => return Ok(unconfirmed(&format!("nothing was sent: {problem}"))),
        problem => choice.problems.extend(problem),
    }
    if !choice.plan.is_empty() && !replay.dry_run {
        return send(&admin, &target, config, replay, destination.to(), choice, output).await;
    }
    if replay.output.json {
        print_json(&output)?;
    } else {
        print(&format!("{} in the outbox\n", count(choice.plan.len() as u64, "event")))?;
    }
    Ok(report(&choice.problems))
}

/// Prints the problems, and returns the exit code.
fn report(problems: &[String]) -> ExitCode {
    for problem in problems {
        notice(problem);
    }
    exit_code(problems.is_empty())
}

/// Submits the requests, waits unless `--no-wait` is given, and completes and prints `output`.
async fn send(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    replay: &Replay,
    to: ReplayTo<'_>,
    Choice { plan, decisions, mut problems }: Choice,
    mut output: ResultJson,
) -> anyhow::Result<ExitCode> {
    check_relay_reads_requests(admin, target).await?;
    let before = preflight::source_end(admin, target.slot()).await?;
    let window = window(admin, target, config).await?;
    let wait = replay.waiting.limit();
    let id = start_replay(admin, target.slot()).await?;
    let mut submission = Submission::new(admin, target, id, window, wait.unwrap_or(SUBMIT_TIMEOUT))?;
    let mut interruption = submission.submit(&plan, to).await?;
    (output.asked, output.end_lsn) = (submission.asked, Some(submission.end.to_string()));
    output.missing = submission.rows as u64 - submission.asked;
    let mut parked = Vec::new();
    if !replay.output.json {
        print(&format!("asked the relay to send {} again\n", count(output.asked, "event")))?;
    }
    if wait.is_some() {
        if interruption.is_none() {
            interruption = submission.settle().await?;
        }
        if interruption.is_none() {
            (output.scheduled, output.dropped) = (Some(submission.scheduled), Some(submission.dropped));
        }
        output.settled = Some(interruption.is_none());
        output.unrouted = Some(submission.unrouted);
    }
    if wait.is_some() || interruption == Some(Interruption::Refused) {
        parked = parked_replay_rows(admin, target, before, id).await?;
        output.parked = Some(parked.iter().map(|(_, events)| events).sum());
    }
    output.cancelled = interruption == Some(Interruption::Cancelled);
    if !output.cancelled && !decisions.revive(admin, target.slot(), to, id).await? {
        notice(
            "replays without --id will still skip the discarded events; postrider init allows operators to record their revival",
        );
    }
    if replay.output.json {
        print_json(&output)?;
    }
    problems.extend(explain_unsent(&submission, &parked, output.settled == Some(true)));
    if let Some(interruption) = interruption {
        problems.push(explain(admin, target, &submission, interruption, plan.len()).await);
    } else {
        // Pruned events are one of the problems, but say nothing about the delivery of the others.
        let is_complete = problems.len() == usize::from(output.pruned_until.is_some()) && parked.is_empty();
        problems.extend(conclude(config, &output, &submission, replay, is_complete)?);
    }
    problems.extend(explain_parked(&parked, to));
    Ok(report(&problems))
}

/// Prints the result of a replay that was not interrupted, and returns the problem if events reached no queue, or if a named
/// one was cancelled.
fn conclude(
    config: &Config,
    output: &ResultJson,
    submission: &Submission<'_>,
    replay: &Replay,
    is_complete: bool,
) -> anyhow::Result<Option<String>> {
    let unrouted = output.unrouted.unwrap_or_default();
    let events = count(unrouted, "event");
    if let Some(queue) = replay.queue.as_ref().filter(|_| unrouted > 0) {
        return Ok(Some(format!("{events} reached no queue, because the queue {queue:?} does not exist")));
    }
    // Another exchange is expected to route only the events that its consumers want.
    let problem = (unrouted > 0 && (replay.exchange.is_none() || unrouted == output.asked))
        .then(|| format!("{events} reached no queue: bind one, and replay again"));
    let Submission { scheduled, dropped, .. } = *submission;
    let problem = problem.or_else(|| {
        (dropped > 0 && !replay.filter.id.is_empty())
            .then(|| format!("--id names {}", count(dropped, "cancelled event")))
    });
    if output.settled.is_none() || replay.output.json {
        return Ok(problem);
    }
    if unrouted > 0 {
        print(&format!("events that the exchange routed to no queue: {unrouted} of {}\n", output.asked))?;
    }
    if scheduled > 0 {
        print(&format!(
            "events that will be sent when they are due, unless you run replay --cancel: {scheduled}\n"
        ))?;
    }
    if dropped > 0 {
        print(&format!("cancelled events, which were not sent: {dropped}\n"))?;
    }
    if is_complete && problem.is_none() {
        let is_all = unrouted + scheduled + dropped == 0 && output.withdrawn + output.discarded == 0;
        let events = if is_all { "all events" } else { "all other events" };
        let unpruned = if output.pruned_until.is_some() { " that have not been pruned" } else { "" };
        let needs_queue =
            config.rabbitmq.optional_keys.is_empty() || replay.queue.is_some() || replay.exchange.is_some();
        print(&format!(
            "{events}{unpruned} were delivered{}\n",
            if needs_queue { "" } else { ", or need no subscriber" }
        ))?;
    }
    Ok(problem)
}

/// Cancels every replay that has been started for this relay.
async fn cancel_replays(config: &Config, json: bool) -> anyhow::Result<ExitCode> {
    let admin = connect_to_relay(config, Intent::ChangeRelay).await?;
    preflight::require_set_up(&admin).await?;
    let cancelled = cancel_replay(&admin, &config.postgres.slot, None).await?;
    if json {
        return print_json(&ResultJson { cancelled, ..ResultJson::default() }).map(|()| ExitCode::SUCCESS);
    }
    print(if cancelled {
        "asked the relay to drop the unsent events of all replays\n"
    } else {
        "no replay to cancel\n"
    })?;
    Ok(ExitCode::SUCCESS)
}
