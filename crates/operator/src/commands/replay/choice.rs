//! Chooses the events of a replay, and says which of those that were asked for it leaves out or cannot send.

use postrider_config::{Config, build};
use postrider_lookup::events::EventFilter;
use postrider_lookup::events::mapper::{RowMapper, messages_of, route_of};
use postrider_lookup::events::wanted_ids::WantedIds;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::prune::{oldest_partition, pruned_until};
use postrider_postgres::{Admin, Marking, RelayTarget};
use postrider_relay::{AggregateKey, Columns, MappingSettings, Message, Position, RowFilter, UnmappableRow};
use postrider_service::run::recovery::driver::APPROXIMATE_ORDER;
use postrider_terminal::progress::Progress;
use postrider_terminal::table::{count, quoted_list};
use postrider_terminal::{notice, print};
use tokio_postgres::Row;

use super::ResultJson;
use super::arguments::Replay;
use super::destination::Destination;
use crate::replays::decisions::{Decisions, apply_decisions};
use crate::replays::plan::{ReplayPlan, plan_replay_of};
use crate::replays::reader::PlanReader;
use crate::selection;

/// The events that a replay sends.
pub(super) struct Choice {
    pub(super) plan: ReplayPlan,
    pub(super) decisions: Decisions,
    /// Describes what was asked for and cannot be sent. The command sends the rest, and then fails.
    pub(super) problems: Vec<String>,
}

/// Finds the events to send. Returns them with the counts of the selection.
pub(super) async fn choose(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    replay: &Replay,
    destination: &Destination<'_>,
) -> anyhow::Result<(Choice, ResultJson)> {
    let filter = selection::resolve(admin, target, &replay.filter).await?;
    let mut plan = plan_replay_of(admin, target, &config.outbox.columns(), &filter).await?;
    let absent_ids = ids_outside(&plan, &filter).await?;
    let absent_aggregates = aggregates_outside(admin, &mut plan, &filter, &config.outbox.columns()).await?;
    let filtered = match RowFilter::new(build::mapping(config)) {
        Some(only) if !replay.include_filtered => {
            let mut progress = Progress::begin("rows compared with outbox.only", plan.len() as u64);
            plan.apply_filter(admin, &only, &mut |done| progress.set_done(done)).await?
        }
        _ => 0,
    };
    let (unbound, on_extra_routes) = apply_bindings(admin, config, destination, &mut plan).await?;
    let are_named = !replay.filter.id.is_empty();
    let decisions = apply_decisions(admin, target, config, &mut plan, destination.to(), are_named).await?;
    if decisions.named() > 0 {
        notice(&format!(
            "--id names {}, which the replay sends after all",
            count(decisions.named() as u64, "discarded event")
        ));
    }
    if plan.is_order_approximate() {
        notice(APPROXIMATE_ORDER);
    }
    if filter.ids.is_empty() || !absent_ids.is_empty() {
        warn_about_dropped_timers(admin, target).await?;
    }
    if !replay.output.json {
        print_skipped(filtered, unbound, &decisions)?;
    }
    // An aggregate stands for its whole history. Pruning records only a time, so any pruned event may have been one of its own.
    let has_period = filter.ids.is_empty()
        && (filter.since.is_some() || filter.until.is_some() || !filter.aggregates.is_empty());
    let since = filter.since.as_deref().unwrap_or("-infinity");
    let output = ResultJson {
        events: plan.len(),
        filtered,
        unbound,
        withdrawn: decisions.withdrawn,
        discarded: decisions.discarded,
        unsent_ids: ids_outside(&plan, &filter).await?,
        pruned_until: if has_period { pruned_until(admin, target, since).await? } else { None },
        since: filter.since,
        until: filter.until,
        ..ResultJson::default()
    };
    let mut problems = describe_problems(&output, &absent_ids, &absent_aggregates);
    if has_period && matches!(config.outbox.marking(), Some(Marking::Delete)) {
        problems.push(
            "cannot send the published events, because outbox.delete_published has deleted their rows"
                .to_owned(),
        );
    }
    if on_extra_routes > 0 {
        problems.push(format!(
            "cannot send {} that the queue gets through an additional route, which only a replay without --queue takes",
            count(on_extra_routes as u64, "event")
        ));
    }
    Ok((Choice { plan, decisions, problems }, output))
}

/// The values of `--id` that name no event of the plan.
async fn ids_outside(plan: &ReplayPlan, filter: &EventFilter) -> anyhow::Result<Vec<String>> {
    let mut wanted = WantedIds::new(&filter.ids);
    if !filter.ids.is_empty() {
        for id in plan.ids().await? {
            wanted.note(Some(&id));
        }
    }
    Ok(wanted.missing())
}

/// The values of `--aggregate` that have no event in the plan.
async fn aggregates_outside(
    admin: &Admin,
    plan: &mut ReplayPlan,
    filter: &EventFilter,
    columns: &Columns,
) -> anyhow::Result<Vec<String>> {
    let mut are_found = vec![!plan.is_empty() && filter.aggregates.len() == 1; filter.aggregates.len()];
    if filter.aggregates.len() > 1 {
        let select_list = |outbox: &Outbox| {
            let is_of = |key: &AggregateKey| {
                EventFilter { aggregates: vec![key.clone()], ..EventFilter::default() }
                    .condition(outbox, columns)
            };
            let conditions: Vec<_> = filter.aggregates.iter().map(is_of).collect();
            Some(format!("array_positions(array[{}], true) as aggregates", conditions.join(", ")))
        };
        let note = |_: &Outbox, _: usize, row: &Row| {
            for number in row.get::<_, Vec<i32>>("aggregates") {
                are_found[number.cast_unsigned() as usize - 1] = true;
            }
            false
        };
        plan.remove_if(admin, "look for the aggregates", select_list, note, &mut |_| {}).await?;
    }
    let absent = filter.aggregates.iter().zip(are_found).filter(|(_, is_found)| !is_found);
    Ok(absent.map(|(key, _)| key.parts()).map(|(kind, id)| format!("{kind}/{id}")).collect())
}

fn describe_problems(
    output: &ResultJson,
    absent_ids: &[String],
    absent_aggregates: &[String],
) -> Vec<String> {
    let skipped_ids: Vec<_> = output.unsent_ids.iter().filter(|id| !absent_ids.contains(id)).collect();
    let mut problems = Vec::new();
    for absent in [absent_ids, absent_aggregates].into_iter().filter(|absent| !absent.is_empty()) {
        problems.push(format!(
            "cannot send {}: the outbox has no such row within the filters",
            quoted_list(absent)
        ));
    }
    if !skipped_ids.is_empty() {
        problems.push(format!(
            "cannot send {}: cancelled, or excluded by outbox.only or the queue's bindings",
            quoted_list(skipped_ids)
        ));
    }
    if let Some(time) = &output.pruned_until {
        problems.push(if output.since.is_some() || output.until.is_some() {
            format!("cannot send the whole period: events up to {time} have been pruned from the outbox")
        } else {
            format!(
                "an aggregate's history may be incomplete: events up to {time} have been pruned from the outbox; \
                 add a later --since if you need only the rest"
            )
        });
    }
    problems
}

/// Removes the events that the queue is not bound for, and those that it gets only through an additional route, which a
/// redirected replay does not take. Returns the number of each.
async fn apply_bindings(
    admin: &Admin,
    config: &Config,
    destination: &Destination<'_>,
    plan: &mut ReplayPlan,
) -> anyhow::Result<(usize, usize)> {
    if !destination.has_bindings() {
        return Ok((0, 0));
    }
    let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) });
    let mut progress = Progress::begin("events compared with the bindings", plan.len() as u64);
    let (mut reader, mut examined, mut unbound, mut on_extra_routes) = (PlanReader::new(plan), 0, 0, 0);
    // The relay quarantines the copy of a row that gives no route, so that it is reported.
    let is_bound = |message: Result<&Message, &UnmappableRow>| match route_of(message) {
        (Some(exchange), Some(key)) => destination.receives(exchange, key),
        _ => true,
    };
    while let Some(rows) = reader.next(admin, plan, |_| "null".to_owned(), |_| ()).await? {
        examined += rows.len() as u64;
        for row in rows {
            let Some(event) = mapper.map(&row.row, Position::default(), 0)? else { continue };
            match messages_of(&event).position(is_bound) {
                Some(0) => continue,
                Some(_) => on_extra_routes += 1,
                None => unbound += 1,
            }
            plan.remove(row.index);
        }
        progress.set_done(examined);
    }
    Ok((unbound, on_extra_routes))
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

fn print_skipped(
    filtered: usize,
    unbound: usize,
    Decisions { withdrawn, discarded, .. }: &Decisions,
) -> anyhow::Result<()> {
    if filtered > 0 {
        print(&format!(
            "rows skipped by outbox.only: {filtered} (add --include-filtered to publish them)\n"
        ))?;
    }
    if unbound > 0 {
        print(&format!("rows skipped because the queue is not bound for them: {unbound}\n"))?;
    }
    if *withdrawn > 0 {
        print(&format!("rows skipped because their events are cancelled: {withdrawn}\n"))?;
    }
    if *discarded > 0 {
        print(&format!(
            "rows skipped because their events are discarded: {discarded} (name them with --id to publish them)\n"
        ))?;
    }
    Ok(())
}
