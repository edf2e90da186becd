//! `verify --repair`: replays exactly the missing events, in the order of a replay. Also builds that command for a report.

use std::collections::HashSet;

use postrider_config::{Config, Consumer, Loaded, SecretUrl};
use postrider_lookup::comparison::missing::{Missing, Part};
use postrider_lookup::comparison::subject::Subject;
use postrider_lookup::events::EventFilter;
use postrider_lookup::evidence::scan::{Scan, selectable_id};
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::{Admin, Error, RelayTarget};
use postrider_rabbitmq::QueueLength;
use postrider_relay::{AggregateKey, ShellCommand};
use postrider_terminal::table::count;
use tokio_postgres::Row;

use super::arguments::Verify;
use super::order::{RowId, plan_selection, table_number};
use crate::replays::plan::{ReplayPlan, ReplayTo};
use crate::replays::send_plan;

/// The result of a repair.
#[derive(Default)]
pub(super) struct Repair {
    /// The number of events that the relay was asked to send.
    pub(super) events: u64,
    /// Empty if the broker has confirmed every missing event.
    pub(super) problems: Vec<String>,
}

/// Where a replay reaches only this consumer. `None` if the events must take their own routes.
pub(super) fn destination<'a>(
    subject: &Subject<'a>,
    missing: &Missing,
    hash_exchange: Option<&'a str>,
) -> Option<ReplayTo<'a>> {
    let queue = subject.replay_queue().filter(|_| !missing.has_extra_route)?;
    Some(hash_exchange.map_or(ReplayTo::Queue(queue), ReplayTo::Exchange))
}

/// The exchange of the consumer's partitions. If the broker has not told, for lack of a permission perhaps, its section does.
pub(super) fn hash_exchange(section: Option<&Consumer>, length: Option<&QueueLength>) -> Option<String> {
    let described = section.filter(|section| section.partitions.is_some());
    let found = length.and_then(|length| length.hash_exchange.clone());
    found.or_else(|| described.map(|section| format!("{}.partitions", section.queue)))
}

/// Sends the missing events, apart from those that are `overtaken`.
pub(super) async fn send(
    (admin, target, config): (&Admin, &RelayTarget, &Config),
    scan: &Scan<'_>,
    missing: &Missing,
    overtaken: &HashSet<RowId>,
    destination: Option<ReplayTo<'_>>,
) -> anyhow::Result<Repair> {
    let replays = match destination {
        Some(to) => vec![(Part::Direct, to), (Part::Apart, ReplayTo::OwnRoute)],
        None => vec![(Part::All, ReplayTo::OwnRoute)],
    };
    let mut repair = Repair::default();
    for (part, to) in replays.into_iter().filter(|(part, _)| missing.has_any(*part)) {
        let is_wanted = |table: u32, id: &str| {
            missing.contains(part, table_number(scan, table), id)
                && !overtaken.contains(&(table, id.to_owned()))
        };
        let plan = Box::pin(plan_replay(admin, scan, is_wanted)).await?;
        if plan.is_empty() {
            continue;
        }
        let (events, problems) = Box::pin(send_plan(admin, target, config, plan, to)).await?;
        repair.events += events;
        repair.problems = problems;
        if !repair.problems.is_empty() {
            return Ok(repair);
        }
    }
    let left_out = overtaken.len() as u64;
    if let Some((_, example)) = overtaken.iter().min() {
        repair.problems.push(format!(
            "left out {}, such as {example:?}, because the consumer has a later event of the same aggregate, or may have one \
             in its queue. To send them after that, add --out-of-order. To have them all handled again in order, use postrider \
             consumers start --forget-handled",
            count(left_out, "missing event")
        ));
    }
    if repair.events + left_out < missing.events {
        let events = count(missing.events - repair.events - left_out, "event");
        repair
            .problems
            .push(format!("{events} could not be sent: the outbox row was deleted or changed meanwhile"));
    }
    Ok(repair)
}

/// Plans the replay of those selected rows that `is_wanted` accepts. It gets the OID of the row's table and the row's id.
async fn plan_replay(
    admin: &Admin,
    scan: &Scan<'_>,
    is_wanted: impl Fn(u32, &str) -> bool,
) -> Result<ReplayPlan, Error> {
    let mut plan = plan_selection(admin, scan).await?;
    let read = |outbox: &Outbox| Some(format!("{} as id", selectable_id(outbox)));
    let is_unwanted = |outbox: &Outbox, _: usize, row: &Row| {
        !row.get::<_, Option<&str>>("id").is_some_and(|id| is_wanted(outbox.oid, id))
    };
    plan.remove_if(admin, "look for the events", read, is_unwanted, &mut |_| {}).await?;
    Ok(plan)
}

/// The command that repeats this comparison with `--repair`, apart from its `--id`. `filter` has the evaluated times.
pub(super) fn command(
    loaded: &Loaded,
    args: &Verify,
    subject: &Subject<'_>,
    filter: &EventFilter,
) -> ShellCommand {
    let one = |name, value: &Option<String>| value.clone().map(|value| (name, value));
    let options = [("--consumer", subject.name.to_owned())]
        .into_iter()
        .chain(one("--source", &args.source))
        .chain(one("--queue", &args.queue))
        .chain(args.bind.iter().map(|pattern| ("--bind", pattern.clone())))
        .chain(one("--exchange", &args.exchange))
        .chain(args.inbox_url.iter().map(|url| ("--inbox-url", SecretUrl::new(url).to_string())))
        .chain(args.filter.table.iter().map(|table| ("--table", table.to_string())))
        .chain(
            filter
                .aggregates
                .iter()
                .map(AggregateKey::parts)
                .map(|(kind, id)| ("--aggregate", format!("{kind}/{id}"))),
        )
        .chain(filter.types.iter().map(|name| ("--type", name.clone())))
        .chain(one("--since", &filter.since))
        .chain(one("--until", &filter.until));
    let command = loaded.options.add_to(ShellCommand::new("postrider verify").flags("--repair"));
    options.fold(command, |command, (name, value)| command.option(name, &value))
}

#[cfg(test)]
mod tests {
    use postrider_config::Sources;

    use super::*;

    #[test]
    fn described_partitions_are_reached_although_the_broker_refuses_to_show_them() -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new()?.into_temp_path();
        std::fs::write(
            &file,
            "[[consumer]]\nname = 'a'\nbind = '#'\npartitions = 2\n[[consumer]]\nname = 'b'\nbind = '#'",
        )?;
        let config = Sources { file: Some(file.to_path_buf()), ..Sources::default() }.load()?.config;
        let found: Vec<_> =
            config.consumers.iter().map(|section| hash_exchange(Some(section), None)).collect();
        assert_eq!(found, [Some("a.partitions".to_owned()), None]);
        Ok(())
    }
}
