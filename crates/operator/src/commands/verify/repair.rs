//! `verify --repair`: replays exactly the missing events, in the order of a replay. Also builds that command for a report.

use postrider_config::{Config, Loaded, SecretUrl};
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
    length: Option<&'a QueueLength>,
) -> Option<ReplayTo<'a>> {
    let queue = subject.replay_queue().filter(|_| !missing.has_extra_route)?;
    match length.and_then(|length| length.hash_exchange.as_deref()) {
        Some(exchange) => Some(ReplayTo::Exchange(exchange)),
        None if subject.section.is_some_and(|section| section.partitions.is_some()) => None,
        None => Some(ReplayTo::Queue(queue)),
    }
}

pub(super) async fn send(
    (admin, target, config): (&Admin, &RelayTarget, &Config),
    scan: &Scan<'_>,
    missing: &Missing,
    destination: Option<ReplayTo<'_>>,
) -> anyhow::Result<Repair> {
    let replays = match destination {
        Some(to) => vec![(Part::Direct, to), (Part::Apart, ReplayTo::OwnRoute)],
        None => vec![(Part::All, ReplayTo::OwnRoute)],
    };
    let mut repair = Repair::default();
    for (part, to) in replays.into_iter().filter(|(part, _)| missing.has_any(*part)) {
        let plan = Box::pin(plan_replay(admin, scan, |table, id| missing.contains(part, table, id))).await?;
        let (events, problems) = Box::pin(send_plan(admin, target, config, plan, to)).await?;
        repair.events += events;
        repair.problems = problems;
        if !repair.problems.is_empty() {
            return Ok(repair);
        }
    }
    if repair.events < missing.events {
        let events = count(missing.events - repair.events, "event");
        repair
            .problems
            .push(format!("{events} could not be sent: the outbox row was deleted or changed meanwhile"));
    }
    Ok(repair)
}

/// Plans the replay of those selected rows that `is_wanted` accepts. It gets the number of the row's table and the row's id.
async fn plan_replay(
    admin: &Admin,
    scan: &Scan<'_>,
    is_wanted: impl Fn(usize, &str) -> bool,
) -> Result<ReplayPlan, Error> {
    let tables = scan.selections();
    let number = |outbox: &Outbox| {
        tables.iter().position(|(own, _)| own.oid == outbox.oid).expect("the plan has the scan's tables")
    };
    let outboxes = tables.iter().map(|(outbox, _)| (*outbox).clone()).collect();
    let condition = |outbox: &Outbox| tables[number(outbox)].1.to_owned();
    let mut plan = ReplayPlan::read(admin, outboxes, condition).await?;
    let read = |outbox: &Outbox| Some(format!("{} as id", selectable_id(outbox)));
    let is_unwanted = |outbox: &Outbox, _: usize, row: &Row| {
        !row.get::<_, Option<&str>>("id").is_some_and(|id| is_wanted(number(outbox), id))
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
