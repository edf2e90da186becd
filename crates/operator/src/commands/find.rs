//! `postrider find`: says where events are, and what to do next.

mod advice;
mod consumers;
pub(super) mod events;
mod payloads;
pub(super) mod queues;

use std::process::ExitCode;

use postrider_relay::Position;
use postrider_service::config::Config;
use postrider_service::output::table::{Table, count, escape, escape_or_dash, or_dash};
use postrider_service::output::{notice, print, print_json, suggest};
use serde::Serialize;

use self::consumers::AtConsumer;
use self::events::RowReader;
use self::queues::Route;
use super::status::local_relay_status;
use super::{connect_to_relay, selection};
use crate::cli::Find;
use crate::queries;
use crate::queries::events::Place;
use crate::queries::find::Outstanding;
use postrider_postgres::preflight::Intent;

/// Where an event is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    Delivered,
    Pending,
    Waiting,
    Scheduled,
    Cancelled,
    Quarantined,
    Discarded,
    Filtered,
    #[default]
    Unknown,
}

/// One element of the `--json` output.
#[derive(Default, Serialize)]
#[expect(clippy::struct_field_names, reason = "the fields are JSON keys")]
pub(super) struct Event {
    /// Null if ids are derived from positions and the relay has not stored the event.
    pub(super) message_id: Option<String>,
    pub(super) state: State,
    /// The id of the outbox row.
    pub(super) id: Option<String>,
    pub(super) aggregate_type: Option<String>,
    pub(super) aggregate_id: Option<String>,
    event_type: Option<String>,
    /// The due time, if that has passed. Otherwise the event's time, or its commit time if only the quarantine has it.
    pub(super) time: Option<String>,
    due_at: Option<String>,
    /// Null unless the quarantine table has the event.
    position: Option<String>,
    /// Why the event is or will be quarantined.
    reason: Option<String>,
    /// Whether this is the undelivered copy of a replay.
    replay: bool,
    /// Whether the outbox still has the row, so that the event can be replayed.
    pub(super) in_outbox: bool,
    /// One for each message of the event.
    pub(super) routes: Vec<Route>,
    /// The queues of all routes, or null if they are unknown.
    queues: Option<Vec<String>>,
    detail: String,
    pub(super) next_step: Option<String>,
    /// The described consumers that have it or should have it.
    consumers: Vec<AtConsumer>,
    /// Where the outbox row is.
    #[serde(skip)]
    place: Option<Place>,
    #[serde(skip)]
    pub(super) stored_at: Option<Position>,
    /// The later of its row's time and its due time, in microseconds since the Unix epoch.
    #[serde(skip)]
    time_us: Option<i64>,
    /// The row does not match `outbox.only` now.
    #[serde(skip)]
    is_filtered: bool,
    /// The route that the configuration gives now, if it differs from the stored one.
    #[serde(skip)]
    new_route: Option<String>,
}

/// Stands for the command that replays the event in [`Event::next_step`], so that equal steps can be printed once.
const REPLAY: &str = "\0";

impl Event {
    fn aggregate(&self) -> Option<String> {
        Some(format!("{}/{}", self.aggregate_type.as_ref()?, self.aggregate_id.as_ref()?))
    }

    fn own_next_step(&self) -> Option<String> {
        let (step, id) = (self.next_step.as_ref()?, self.id.as_deref().unwrap_or("ID"));
        // No command accepts an empty id.
        let is_possible = !id.is_empty() || !step.contains(REPLAY);
        is_possible.then(|| with_replay(step, id))
    }
}

fn with_replay(step: &str, id: &str) -> String {
    step.replace(REPLAY, &suggest::replay(id).to_string())
}

/// Runs `postrider find`.
pub async fn find(config: &Config, args: &Find) -> anyhow::Result<ExitCode> {
    args.filter.require("find")?;
    selection::check_aggregates(config, &args.filter.aggregate)?;
    let target = selection::target(config, args.filter.table.as_ref())?;
    let admin = connect_to_relay(config, Intent::ReadTables).await?;
    let filter = selection::resolve(&admin, &target, &args.filter).await?;
    let (mut reader, mut mapped) = (RowReader::new(config), Vec::new());
    let found = queries::find_events(
        &admin,
        &target,
        &config.outbox.columns(),
        &filter,
        // One extra event shows whether the limit truncates the result.
        args.limit + 1,
        |row, now_us| mapped.push(reader.read(row, now_us)),
        async || outstanding_events(config).await,
    )
    .await?;
    let mapped = mapped.into_iter().collect::<anyhow::Result<_>>()?;
    let mut events = events::collect(&admin, config, &found, mapped).await?;
    let omitted = events.len().saturating_sub(args.limit as usize);
    events.drain(..omitted);
    queues::look_up(config, &mut events).await;
    Box::pin(consumers::follow(&admin, config, &mut events)).await;
    let is_undelivered = |event: &Event| matches!(event.state, State::Pending | State::Waiting);
    let failing = if found.is_active && events.iter().any(is_undelivered) {
        local_relay_status(config).await.map_or_default(|status| status.failing)
    } else {
        Vec::new()
    };
    for event in &mut events {
        advice::add(event, found.is_active, &failing);
    }
    if args.output.json {
        for event in &mut events {
            event.next_step = event.own_next_step();
        }
    } else if !events.is_empty() {
        print(&page(&events))?;
    }
    if args.payload {
        payloads::print_all(&admin, config, &target, &events, found.now_us, args.output.json).await?;
    } else if args.output.json {
        print_json(&events)?;
    }
    if omitted > 0 {
        notice(&format!(
            "showing only the last {}; raise --limit to see more",
            count(args.limit.into(), "event")
        ));
    } else if events.is_empty() {
        notice(
            "neither the outbox nor the quarantine has such an event: its transaction has not committed, or its row \
             has been deleted. --id takes the id of the outbox row, and all values are case-sensitive",
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Asks the relay at `http.listen`, if there is one, which events it has not completed.
pub(super) async fn outstanding_events(config: &Config) -> Option<Outstanding> {
    let answer = local_relay_status(config).await.ok()?.unacknowledged?;
    Some(Outstanding { origin: answer.origin, read: answer.read.parse().ok()?, ids: answer.ids })
}

const HEADER: [&str; 8] = ["time", "id", "aggregate", "type", "state", "routing key", "queues", "consumers"];

pub(super) fn table(events: &[Event]) -> String {
    let columns = HEADER.len() - usize::from(events.iter().all(|event| event.consumers.is_empty()));
    let rows: Vec<_> = events.iter().map(|event| cells(event)[..columns].to_vec()).collect();
    Table::new(&HEADER[..columns]).render(&rows)
}

/// Formats a table of the events, followed by each distinct explanation.
fn page(events: &[Event]) -> String {
    let mut page = table(events);
    let mut groups: Vec<(&Event, u64)> = Vec::new();
    for event in events {
        let is_alike = |other: &Event| {
            (other.state, &other.detail, &other.next_step) == (event.state, &event.detail, &event.next_step)
                && other.consumers == event.consumers
        };
        match groups.iter_mut().find(|(first, _)| is_alike(first)) {
            Some((_, number)) => *number += 1,
            None => groups.push((event, 1)),
        }
    }
    for (first, number) in groups {
        let (which, next_step) = match &first.message_id {
            Some(id) if number == 1 => (escape(id), first.own_next_step()),
            _ => (count(number, "event"), first.next_step.as_ref().map(|step| with_replay(step, "ID"))),
        };
        page.extend([format!("\n{which}, {}: {}\n", state_name(first), escape(&first.detail))]);
        page.extend(next_step.map(|step| format!("  next: {}\n", escape(&step))));
        for consumer in &first.consumers {
            let detail = if consumer.detail.is_empty() { "" } else { ": " };
            let line =
                format!("consumer {}, {}{detail}{}", consumer.name, consumer.state_name(), consumer.detail);
            page.extend([format!("  {}\n", escape(&line))]);
            page.extend(consumer.next_step.iter().map(|step| format!("    next: {}\n", escape(step))));
        }
    }
    page
}

fn state_name(event: &Event) -> String {
    format!("{:?}{}", event.state, if event.replay { " (replay)" } else { "" }).to_lowercase()
}

fn cells(event: &Event) -> Vec<String> {
    let keys: Vec<_> = event.routes.iter().map(|route| &*route.routing_key).collect();
    let queues = event
        .queues
        .as_ref()
        .map(|queues| if queues.is_empty() { "(none)".to_owned() } else { queues.join(", ") });
    let consumers: Vec<_> =
        event.consumers.iter().map(|at| format!("{} {}", at.name, at.state_name())).collect();
    vec![
        or_dash(event.time.as_ref().and_then(|time| Some(time.get(..19)?.to_owned() + "Z"))),
        escape_or_dash(event.message_id.as_deref()),
        escape_or_dash(event.aggregate().as_deref()),
        escape_or_dash(event.event_type.as_deref()),
        state_name(event),
        if keys.is_empty() { "-".to_owned() } else { escape(&keys.join(", ")) },
        escape_or_dash(queues.as_deref()),
        if consumers.is_empty() { "-".to_owned() } else { escape(&consumers.join(", ")) },
    ]
}
