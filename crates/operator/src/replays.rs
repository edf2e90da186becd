//! Sends outbox rows again through the relay, for `replay` and `verify --repair`. `consumers start` also plans its history here.

pub(crate) mod control;
pub(crate) mod decisions;
pub(crate) mod plan;
pub(crate) mod reader;
pub(crate) mod submission;
pub(crate) mod window;

use std::time::Duration;

use postrider_config::Config;
use postrider_lookup::running_relay::has_active_relay;
use postrider_postgres::{Admin, RelayTarget, Source, preflight};
use postrider_relay::Reason;
use postrider_terminal::table::count;

use self::control::start_replay;
use self::plan::{ReplayPlan, ReplayTo, parked_replay_rows};
use self::submission::{Interruption, Submission};
use self::window::Window;
use crate::decisions::requests::check_relay_reads_requests;

/// How long submission may stall with `--no-wait`.
pub(crate) const SUBMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends the rows of a plan for `verify --repair`, and waits for the relay. Returns the number of submitted events, and the
/// problems if one of those has not reached a queue.
pub(crate) async fn send_plan(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    plan: ReplayPlan,
    to: ReplayTo<'_>,
) -> anyhow::Result<(u64, Vec<String>)> {
    check_relay_reads_requests(admin, target).await?;
    let before = preflight::source_end(admin, target.slot()).await?;
    let window = window(admin, target, config).await?;
    let id = start_replay(admin, target.slot()).await?;
    let mut submission = Submission::new(admin, target, id, window, SUBMIT_TIMEOUT)?;
    let interruption = match submission.submit(&plan, to).await? {
        None => submission.settle().await?,
        interruption => interruption,
    };
    let parked = parked_replay_rows(admin, target, before, id).await?;
    let mut problems = Vec::from_iter(explain_parked(&parked, to));
    problems.extend(explain_unsent(&submission, &parked, interruption.is_none()));
    if submission.unrouted > 0 {
        let events = count(submission.unrouted, "event");
        problems.push(format!(
            "{events} reached no queue: create the queue and its bindings, and repeat the command"
        ));
    }
    if let Some(interruption) = interruption {
        problems.push(explain(admin, target, &submission, interruption, plan.len()).await);
    }
    Ok((submission.asked, problems))
}

/// How far the requests may be ahead of the relay. Without a relay there is no pace to keep.
pub(crate) async fn window(admin: &Admin, target: &RelayTarget, config: &Config) -> anyhow::Result<Window> {
    Ok(if has_active_relay(admin, target).await? {
        Window::new(config.limits.in_flight_events, config.limits.in_flight_bytes)
    } else {
        Window::new(usize::MAX, usize::MAX)
    })
}

/// Says how to send the copies that were quarantined. `parked` has their number for each reason.
pub(crate) fn explain_parked(parked: &[(String, u64)], to: ReplayTo<'_>) -> Option<String> {
    let events: u64 = parked.iter().map(|(_, events)| events).sum();
    let is_refused = parked.iter().any(|(reason, _)| reason == Reason::ChannelClosed.as_str());
    let retry = "then run: postrider quarantine retry --reason channel_closed";
    let hint = match to {
        ReplayTo::Queue(_) if is_refused => {
            format!("; --queue requires the relay's write permission on amq.default. Grant it, {retry}")
        }
        ReplayTo::Exchange(name) if is_refused => {
            format!(
                "; the exchange {name:?} must exist, and the relay needs write permission on it. Correct that, {retry}"
            )
        }
        _ => String::new(),
    };
    (events > 0).then(|| {
        format!("{} could not be delivered: see postrider quarantine list{hint}", count(events, "event"))
    })
}

/// Returns a message for each of two problems: selected events that could not be submitted, and submitted events for which
/// the relay has reported no result.
pub(crate) fn explain_unsent(
    submission: &Submission<'_>,
    parked: &[(String, u64)],
    is_settled: bool,
) -> Vec<String> {
    let missing = submission.rows as u64 - submission.asked;
    let parked: u64 = parked.iter().map(|(_, events)| events).sum();
    let mut problems = Vec::new();
    if missing > 0 {
        problems.push(format!(
            "{} could not be sent: the outbox row was deleted meanwhile, or was updated and has no unique id",
            count(missing, "event")
        ));
    }
    // If an operator advances or replaces the slot, its position moves past requests that the relay has never read. The
    // position alone therefore does not prove that the events were sent.
    let unreported = submission.asked.saturating_sub(submission.done + parked);
    if unreported > 0 && is_settled {
        problems.push(format!(
            "the relay has not reported a result for {}. If its slot was advanced or replaced, repeat the command. If its log \
             says that a request is larger than limits.in_flight_bytes, first raise that limit above the size of the row",
            count(unreported, "event")
        ));
    }
    problems
}

/// Says what an interrupted replay of `events` rows has and has not submitted.
pub(crate) async fn explain(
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
        Interruption::Refused => format!(
            "the replay has stopped because RabbitMQ refuses its destination: {submitted}. Repeat the command when that is corrected"
        ),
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
