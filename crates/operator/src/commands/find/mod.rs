//! `postrider find`: says where events are, and what to do next.

mod advice;
pub(crate) mod arguments;
mod consumers;
mod payloads;

use std::process::ExitCode;

use postrider_config::Config;
use postrider_lookup::evidence::find_events;
use postrider_lookup::running_relay::outstanding_events;
use postrider_lookup::states::judge::{self, RowReader};
use postrider_lookup::states::{Event, State, with_replay};
use postrider_postgres::preflight::Intent;
use postrider_terminal::table::{count, escape};
use postrider_terminal::{notice, print, print_json};

use self::arguments::Find;
use crate::connection::connect_to_relay;
use crate::event_table::{look_up, state_name, table};
use crate::relay_status::local_relay_status;
use crate::selection;

/// Runs `postrider find`.
pub(crate) async fn find(config: &Config, args: &Find) -> anyhow::Result<ExitCode> {
    args.filter.require("find")?;
    selection::check_aggregates(config, &args.filter.aggregate)?;
    let target = selection::target(config, args.filter.table.as_ref())?;
    let admin = connect_to_relay(config, Intent::ReadTables).await?;
    let filter = selection::resolve(&admin, &target, &args.filter).await?;
    let (mut reader, mut mapped) = (RowReader::new(config), Vec::new());
    let found = find_events(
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
    let mut events = judge::collect(&admin, config, &found, mapped).await?;
    let omitted = events.len().saturating_sub(args.limit as usize);
    events.drain(..omitted);
    look_up(config, &mut events).await;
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
