//! `postrider scheduled`: lists, sends, rebuilds or cancels events that are not due yet.

pub(crate) mod arguments;
pub(super) mod queries;

use std::process::ExitCode;
use std::time::Duration;

use postrider_config::{Config, build};
use postrider_lookup::events::stored::stored_events_at;
use postrider_lookup::running_relay::has_active_relay;
use postrider_postgres::preflight::Intent;
use postrider_postgres::quarantine::view;
use postrider_postgres::{Admin, Error, Filter, ParkedEvent, RelayTarget, RowState};
use postrider_relay::OperatorAction;
use postrider_terminal::table::{Table, count, escape_or_dash, or_dash, size_cell};
use postrider_terminal::{JsonArray, notice, print, print_json};
use serde::Serialize;

use self::arguments::{Pending, Scheduled};
use self::queries::Cancellation;
use crate::decisions::arguments::RequestArgs;
use crate::decisions::named::{self, Unmatched};
use crate::decisions::requests::send_scheduled;
use crate::decisions::unread::Unread;
use crate::decisions::{PAGE_ROWS, aggregate, connect_for, notice_truncated, remap, report};
use crate::exit::{exit_code, failure, unconfirmed};

/// How long `cancel` waits for the relay to drop events that it may already have read.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a subcommand of `postrider scheduled`.
pub(crate) async fn scheduled(config: &Config, command: &Scheduled) -> anyhow::Result<ExitCode> {
    let slot = &config.postgres.slot;
    let (selector, action, intent) = match command {
        Scheduled::List { filter, .. } => (filter, None, Intent::Read),
        Scheduled::Send(args) => (&args.filter, Some("send"), Intent::ChangeRelay),
        Scheduled::Cancel { filter, .. } => (filter, Some("cancel"), Intent::ChangeRelay),
        Scheduled::Remap { filter, .. } => (filter, Some("rebuild"), Intent::UseTables),
    };
    if let Some(action) = action {
        selector.require(&format!("events to {action}"))?;
    }
    let (admin, filter) = connect_for(config, selector, intent).await?;
    if !has_active_relay(&admin, &build::target(config)?).await? {
        notice(
            "no relay is active, so this omits the events that were written since it stopped; postrider find shows them",
        );
    }
    match command {
        Scheduled::List { limit, output, .. } => list(&admin, slot, &filter, *limit, output.json).await,
        Scheduled::Cancel { yes, output, .. } => cancel(&admin, config, &filter, *yes, output.json).await,
        Scheduled::Remap { output, .. } => rebuild(&admin, config, &filter, output.json).await,
        Scheduled::Send(args) => send(&admin, config, &filter, args).await,
    }
}

/// One element of `list --json`, which extends that of `quarantine list`.
#[derive(Serialize)]
struct EventJson {
    #[serde(flatten)]
    event: ParkedEvent,
    due_at: String,
}

const HEADER: [&str; 6] = ["due", "aggregate", "id", "type", "bytes", "position"];

fn cells(EventJson { event, due_at }: &EventJson) -> Vec<String> {
    vec![
        due_at.clone(),
        aggregate(event),
        escape_or_dash(event.message_id.as_deref()),
        escape_or_dash(event.event_type.as_deref()),
        or_dash(event.bytes.map(size_cell)),
        event.position.to_string(),
    ]
}

async fn list(
    admin: &Admin,
    slot: &str,
    filter: &Filter,
    limit: u64,
    json: bool,
) -> anyhow::Result<ExitCode> {
    // One extra row shows whether the limit truncates the result.
    let mut positions = view::scheduled_positions(admin, slot, filter, limit.saturating_add(1)).await?;
    let is_truncated = positions.len() as u64 > limit;
    if is_truncated {
        positions.pop();
    }
    let mut table = Table::new(&HEADER);
    let mut array = json.then(JsonArray::default);
    for page in positions.chunks(PAGE_ROWS) {
        let page = queries::scheduled_events(admin, slot, page).await?;
        let page: Vec<_> = page.into_iter().map(|(event, due_at)| EventJson { event, due_at }).collect();
        match &mut array {
            Some(array) => array.print(&page)?,
            None => print(&table.render(&page.iter().map(cells).collect::<Vec<_>>()))?,
        }
    }
    array.map_or(Ok(()), JsonArray::end)?;
    if is_truncated {
        notice_truncated(limit);
    } else if positions.is_empty() {
        notice("no such event is scheduled");
    }
    Ok(ExitCode::SUCCESS)
}

/// The output of `remap --json`.
#[derive(Serialize)]
struct RemapJson {
    /// The number of matching events.
    events: u64,
    /// How many of them have a new message.
    rebuilt: u64,
}

async fn rebuild(admin: &Admin, config: &Config, filter: &Filter, json: bool) -> anyhow::Result<ExitCode> {
    let positions = view::scheduled_positions(admin, &config.postgres.slot, filter, u64::MAX).await?;
    let (events, rebuilt) = (positions.len() as u64, remap::remap(admin, config, &positions).await?);
    if json {
        print_json(&RemapJson { events, rebuilt })?;
    } else {
        print(&format!("rebuilt {rebuilt} of {}\n", count(events, "scheduled event")))?;
    }
    Ok(exit_code(rebuilt == events))
}

/// The output of `cancel --json`.
#[derive(Serialize)]
struct CancelJson {
    /// The number of matching events.
    events: u64,
    /// How many of them were cancelled: 0 without `--yes`.
    cancelled: u64,
}

/// The result of cancelling the events that were stored at one moment.
#[derive(Default)]
struct Attempt {
    events: u64,
    cancelled: u64,
    /// The number of due events for which the relay has not confirmed the cancellation.
    uncertain: u64,
}

async fn cancel_stored(
    admin: &Admin,
    target: &RelayTarget,
    filter: &Filter,
    dry_run: bool,
) -> anyhow::Result<Attempt> {
    let slot = target.slot();
    let Cancellation { events, cancelled, due, withdrawal } =
        Cancellation::run(admin, slot, filter, dry_run).await?;
    let mut attempt = Attempt { events, cancelled, uncertain: 0 };
    if !due.is_empty() {
        if !withdrawal.wait(admin, WITHDRAW_TIMEOUT).await?.is_empty() {
            attempt.uncertain = due.len() as u64;
        }
        // The relay marks the row of an event that it has delivered.
        let rows = stored_events_at(admin, slot, &due).await?;
        let stopped = rows.iter().filter(|row| row.event.state != RowState::Delivered.as_str()).count();
        attempt.cancelled -= (due.len() - stopped) as u64;
    }
    Ok(attempt)
}

async fn cancel(
    admin: &Admin,
    config: &Config,
    filter: &Filter,
    yes: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?;
    // The stored events are cancelled at once, because they may fall due. The second attempt finds those that the relay
    // has stored while the command waited for it.
    let first = if yes { cancel_stored(admin, &target, filter, false).await? } else { Attempt::default() };
    let missed = describe_unstored(Unread::timers(admin, &target, filter, true).await);
    let unmatched = Unmatched::find(admin, target.slot(), filter, named::CANCEL).await?;
    let second = cancel_stored(admin, &target, filter, !yes).await?;
    let (events, cancelled) = (first.events + second.events, first.cancelled + second.cancelled);
    let uncertain = first.uncertain + second.uncertain;
    if json {
        print_json(&CancelJson { events, cancelled })?;
    } else if events == 0 && missed.is_none() {
        print("nothing to cancel: no such event is scheduled\n")?;
    } else if yes {
        print(&format!("cancelled {}\n", count(cancelled, "event")))?;
    }
    if let Some(missed) = &missed {
        notice(missed);
    }
    Ok(unmatched.report(if events > 0 && !yes {
        unconfirmed(&format!(
            "no consumer will receive {}; add --yes to confirm",
            count(events, "scheduled event")
        ))
    } else if cancelled < events {
        failure(&format!("the cancellation came too late for {}", count(events - cancelled, "event")))
    } else if uncertain > 0 {
        failure(&format!(
            "the relay has not confirmed the cancellation, so it may still send {} whose time had come; see postrider \
             status, and postrider find for the result",
            count(uncertain, "event")
        ))
    } else {
        exit_code(missed.is_none())
    }))
}

async fn send(
    admin: &Admin,
    config: &Config,
    filter: &Filter,
    args: &RequestArgs<Pending>,
) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?;
    // An unread event that is already due needs no request, because the relay will send it without delay.
    let missed = describe_unstored(Unread::timers(admin, &target, filter, false).await);
    let unmatched = Unmatched::find(admin, target.slot(), filter, named::SEND).await?;
    let submitted = send_scheduled(admin, target.slot(), filter).await?;
    let mut code = ExitCode::SUCCESS;
    if !submitted.commands.is_empty() || args.output.json {
        code = report::report(admin, &target, OperatorAction::Retry, filter, &submitted, args).await?;
    } else if missed.is_none() {
        print("nothing to send: no such event is scheduled\n")?;
    }
    Ok(unmatched.report(missed.map_or(code, |missed| failure(&missed))))
}

/// Returns a message if the command may miss selected events because the relay has not stored them. A failed search does not
/// stop the command, because its decision about the stored events must hold anyway.
fn describe_unstored(search: Result<Unread, Error>) -> Option<String> {
    let unstored = match search {
        Ok(unstored) if unstored.events == 0 => return None,
        Ok(unstored) => unstored,
        Err(error) => {
            return Some(format!(
                "the command may have missed events that the relay has not stored: {error}"
            ));
        }
    };
    let events = count(unstored.events, "selected event");
    let cause = if unstored.has_gap {
        format!(
            "the relay has a gap, so it may not have read {events}; run postrider recover and repeat the command"
        )
    } else {
        format!(
            "the command has not reached {events} that the relay has neither stored nor acknowledged; repeat it when the relay \
             has caught up (see postrider status)"
        )
    };
    Some(format!("{cause}, or cancel by id with the SQL function postrider.cancel"))
}
