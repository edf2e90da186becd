//! `postrider replay`: asks the relay to publish outbox rows again with their original ids.

mod submission;
mod window;

use std::process::ExitCode;
use std::time::Duration;

use postrider_postgres::preflight::Intent;
use postrider_postgres::prune::oldest_partition;
use postrider_postgres::{Admin, RelayTarget, Source, preflight};
use postrider_relay::{Reason, RowFilter};
use postrider_service::config::{Config, build};
use postrider_service::output::progress::Progress;
use postrider_service::output::table::count;
use postrider_service::output::{notice, print, print_json};
use serde::Serialize;

use self::submission::{Interruption, Submission};
use self::window::Window;
use super::backfill::APPROXIMATE_ORDER;
use super::{connect_to_relay, exit_code, selection};
use crate::cli::Replay;
use crate::queries;
use crate::queries::replay::ReplayPlan;

/// How long submission may stall with `--no-wait`.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The output of `--json`.
#[derive(Default, Serialize)]
struct ResultJson {
    /// The number of matching events.
    events: usize,
    /// The number of rows skipped because they do not match `outbox.only`.
    filtered: usize,
    /// The number of events skipped because `scheduled cancel` has cancelled them.
    withdrawn: usize,
    /// The number of matching events that an operator has discarded. They are sent like the others.
    discarded: usize,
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
pub async fn replay(config: &Config, replay: &Replay) -> anyhow::Result<ExitCode> {
    replay.filter.require("replay")?;
    selection::check_aggregates(config, &replay.filter.aggregate)?;
    let (target, admin) = (build::target(config)?, connect_to_relay(config, Intent::UseTables).await?);
    preflight::require_set_up(&admin).await?;
    let (found, output) = select(&admin, &target, config, replay).await?;
    if found.is_empty() || replay.dry_run {
        if replay.output.json {
            return print_json(&output);
        }
        print(&format!("{} in the outbox\n", count(found.len() as u64, "event")))?;
        return Ok(ExitCode::SUCCESS);
    }
    send(&admin, &target, config, replay, &found, output).await
}

/// Finds the events to send and says which are left out. Returns them with the counts of the selection.
async fn select(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    replay: &Replay,
) -> anyhow::Result<(ReplayPlan, ResultJson)> {
    let filter = selection::resolve(admin, target, &replay.filter).await?;
    let mut found = queries::plan_replay_of(admin, target, &config.outbox.columns(), &filter).await?;
    let filtered = match RowFilter::new(build::mapping(config)) {
        Some(only) if !replay.include_filtered => {
            let mut progress = Progress::begin("rows compared with outbox.only", found.len() as u64);
            found.apply_filter(admin, &only, &mut |done| progress.set_done(done)).await?
        }
        _ => 0,
    };
    let mut progress = Progress::begin("events checked for decisions", found.len() as u64);
    let (withdrawn, discarded) =
        found.apply_decisions(admin, target, &mut |done| progress.set_done(done)).await?;
    drop(progress);
    if discarded > 0 {
        notice(&format!(
            "the selection includes {}, which a replay sends after all",
            count(discarded as u64, "discarded event")
        ));
    }
    if found.is_order_approximate() {
        notice(APPROXIMATE_ORDER);
    }
    if filter.ids.is_empty() || found.len() < filter.ids.len() {
        warn_about_dropped_timers(admin, target).await?;
    }
    if !replay.output.json {
        print_skipped(filtered, withdrawn)?;
    }
    let output = ResultJson {
        events: found.len(),
        filtered,
        withdrawn,
        discarded,
        since: filter.since,
        until: filter.until,
        ..ResultJson::default()
    };
    Ok((found, output))
}

/// Submits the requests, waits unless `--no-wait` is given, and completes and prints `output`.
async fn send(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    replay: &Replay,
    found: &ReplayPlan,
    mut output: ResultJson,
) -> anyhow::Result<ExitCode> {
    queries::check_relay_reads_requests(admin, target).await?;
    let before = preflight::source_end(admin, target.slot()).await?;
    let window = window(admin, target, config).await?;
    let wait = replay.waiting.limit();
    let id = queries::start_replay(admin, target.slot()).await?;
    let mut submission = Submission::new(admin, target, id, window, wait.unwrap_or(SUBMIT_TIMEOUT))?;
    let mut interruption = submission.submit(found, replay.destination()).await?;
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
        parked = queries::parked_replay_rows(admin, target, before, id).await?;
        output.parked = Some(parked.iter().map(|(_, events)| events).sum());
        output.unrouted = Some(submission.unrouted);
    }
    output.cancelled = interruption == Some(Interruption::Cancelled);
    if replay.output.json {
        print_json(&output)?;
    }
    // These problems can also accompany an interruption.
    let mut problems = Vec::from_iter(explain_parked(&parked, replay));
    problems.extend(explain_unsent(&output, &submission));
    match interruption {
        Some(interruption) => {
            problems.push(explain(admin, target, &submission, interruption, found.len()).await);
        }
        None => problems.extend(conclude(&output, &submission, replay, problems.is_empty())?),
    }
    for problem in &problems {
        notice(problem);
    }
    Ok(exit_code(problems.is_empty()))
}

/// How far the requests may be ahead of the relay. Without a relay there is no pace to keep.
async fn window(admin: &Admin, target: &RelayTarget, config: &Config) -> anyhow::Result<Window> {
    Ok(if queries::has_active_relay(admin, target).await? {
        Window::new(config.limits.in_flight_events, config.limits.in_flight_bytes)
    } else {
        Window::new(usize::MAX, usize::MAX)
    })
}

async fn warn_about_dropped_timers(admin: &Admin, target: &RelayTarget) -> anyhow::Result<()> {
    if let Some(day) = oldest_partition(admin, target).await? {
        notice(&format!(
            "timers that were set before {day} may be missing even if they fired later, because a timer's row is dropped \
             with its daily partition"
        ));
    }
    Ok(())
}

fn print_skipped(filtered: usize, cancelled: usize) -> anyhow::Result<()> {
    if filtered > 0 {
        print(&format!(
            "rows skipped by outbox.only: {filtered} (add --include-filtered to publish them)\n"
        ))?;
    }
    if cancelled > 0 {
        print(&format!("rows skipped because their events are cancelled: {cancelled}\n"))?;
    }
    Ok(())
}

/// Says how to send the copies that were quarantined. `parked` has their number for each reason.
fn explain_parked(parked: &[(String, u64)], replay: &Replay) -> Option<String> {
    let events: u64 = parked.iter().map(|(_, events)| events).sum();
    let is_refused = parked.iter().any(|(reason, _)| reason == Reason::ChannelClosed.as_str());
    let hint = if is_refused && replay.queue.is_some() {
        "; --queue requires the relay's write permission on amq.default. Grant it, then run: postrider quarantine retry \
         --reason channel_closed"
    } else {
        ""
    };
    (events > 0).then(|| {
        format!("{} could not be delivered: see postrider quarantine list{hint}", count(events, "event"))
    })
}

/// Returns a message for each of two problems: selected events that could not be submitted, and submitted events for which
/// the relay has reported no result.
fn explain_unsent(output: &ResultJson, submission: &Submission<'_>) -> Vec<String> {
    let mut problems = Vec::new();
    if output.missing > 0 {
        problems.push(format!(
            "{} could not be sent: the outbox row was deleted meanwhile, or was updated and has no unique id",
            count(output.missing, "event")
        ));
    }
    // If an operator advances or replaces the slot, its position moves past requests that the relay has never read. The
    // position alone therefore does not prove that the events were sent.
    let unreported = output.asked.saturating_sub(submission.done + output.parked.unwrap_or_default());
    if unreported > 0 && output.settled == Some(true) {
        problems.push(format!(
            "the relay has not reported a result for {}, which happens if its slot was advanced or replaced; repeat the command",
            count(unreported, "event")
        ));
    }
    problems
}

/// Prints the result of a replay that was not interrupted, and returns the problem if events reached no queue.
fn conclude(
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
    if output.settled.is_none() || replay.output.json {
        return Ok(problem);
    }
    let Submission { scheduled, dropped, .. } = *submission;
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
        let is_all = unrouted + scheduled + dropped == 0 && output.withdrawn == 0;
        print(if is_all { "all events were delivered\n" } else { "all other events were delivered\n" })?;
    }
    Ok(problem)
}

/// Says what an interrupted replay of `events` rows has and has not submitted.
async fn explain(
    admin: &Admin,
    target: &RelayTarget,
    submission: &Submission<'_>,
    interruption: Interruption,
    events: usize,
) -> String {
    let (asked, left) = (submission.asked, events - submission.rows);
    let was = |number| if number == 1 { "was" } else { "were" };
    let submitted = format!(
        "the first {asked} of {} {} submitted, and {left} {} not",
        count(events as u64, "event"),
        was(asked),
        was(left as u64)
    );
    match interruption {
        Interruption::Cancelled => {
            format!("the replay was cancelled: {submitted}. The relay drops those that it has not sent yet")
        }
        Interruption::Stalled if left > 0 => format!(
            "the replay has stopped because the relay makes no progress: {submitted}. The relay still sends the \
             submitted events, unless you run postrider replay --cancel. See postrider status, then repeat the command"
        ),
        Interruption::Stalled if preflight::confirmed(admin, target).await.is_ok_and(|lsn| lsn >= Some(submission.end)) => {
            "all events were submitted, but some still wait for the broker to accept them. Do not repeat the command: \
             the relay keeps trying, unless you run postrider replay --cancel. See postrider status"
                .to_owned()
        }
        Interruption::Stalled => {
            let polls = matches!(preflight::source(admin, target.slot()).await, Ok(Source::Polling));
            let position = if polls { "the confirmed position" } else { "the slot" };
            format!(
                "the result is not known yet, because {position} has not passed the requests. Do not repeat the command: \
                 the relay keeps trying, unless you run postrider replay --cancel. postrider status shows what holds it back"
            )
        }
    }
}

/// Cancels every replay that has been started for this relay.
pub async fn cancel_replays(config: &Config, json: bool) -> anyhow::Result<ExitCode> {
    let admin = connect_to_relay(config, Intent::ChangeRelay).await?;
    preflight::require_set_up(&admin).await?;
    let cancelled = queries::cancel_replay(&admin, &config.postgres.slot, None).await?;
    if json {
        return print_json(&ResultJson { cancelled, ..ResultJson::default() });
    }
    print(if cancelled {
        "asked the relay to drop the unsent events of all replays\n"
    } else {
        "no replay to cancel\n"
    })?;
    Ok(ExitCode::SUCCESS)
}
