//! Chooses the events of a replay, and says which of those that were asked for it leaves out or cannot send.

use postrider_postgres::prune::{oldest_partition, pruned_until};
use postrider_postgres::{Admin, Marking, RelayTarget};
use postrider_relay::{EventRow, MappingSettings, Message, Position, RowFilter, UnmappableRow};
use postrider_service::config::{Config, build};
use postrider_service::output::progress::Progress;
use postrider_service::output::table::count;
use postrider_service::output::{notice, print};

use super::ResultJson;
use crate::cli::Replay;
use crate::commands::backfill::APPROXIMATE_ORDER;
use crate::commands::inbox::quoted_list;
use crate::commands::selection::{self, RowMapper, WantedIds};
use crate::queries;
use crate::queries::events::{EventFilter, OutboxRow};
use crate::queries::replay::ReplayPlan;
use crate::queries::replay::decisions::{Decisions, Route, RoutesOf};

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
) -> anyhow::Result<(Choice, ResultJson)> {
    let filter = selection::resolve(admin, target, &replay.filter).await?;
    let mut plan = queries::plan_replay_of(admin, target, &config.outbox.columns(), &filter).await?;
    let absent_ids = ids_outside(&plan, &filter).await?;
    let filtered = match RowFilter::new(build::mapping(config)) {
        Some(only) if !replay.include_filtered => {
            let mut progress = Progress::begin("rows compared with outbox.only", plan.len() as u64);
            plan.apply_filter(admin, &only, &mut |done| progress.set_done(done)).await?
        }
        _ => 0,
    };
    let decisions = apply_decisions(admin, target, config, replay, &mut plan).await?;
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
        print_skipped(filtered, &decisions)?;
    }
    let has_period = filter.ids.is_empty() && (filter.since.is_some() || filter.until.is_some());
    let since = filter.since.as_deref().unwrap_or("-infinity");
    let output = ResultJson {
        events: plan.len(),
        filtered,
        withdrawn: decisions.withdrawn,
        discarded: decisions.discarded,
        unsent_ids: ids_outside(&plan, &filter).await?,
        pruned_until: if has_period { pruned_until(admin, target, since).await? } else { None },
        since: filter.since,
        until: filter.until,
        ..ResultJson::default()
    };
    let mut problems = describe_problems(&output, &absent_ids);
    if has_period && matches!(config.outbox.marking(), Some(Marking::Delete)) {
        problems.push(
            "cannot send the period's published events, because outbox.delete_published has deleted their rows".to_owned(),
        );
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

fn describe_problems(output: &ResultJson, absent_ids: &[String]) -> Vec<String> {
    let skipped_ids: Vec<_> = output.unsent_ids.iter().filter(|id| !absent_ids.contains(id)).collect();
    let mut problems = Vec::new();
    if !absent_ids.is_empty() {
        problems.push(format!(
            "cannot send {}: the outbox has no such row within the filters",
            quoted_list(absent_ids)
        ));
    }
    if !skipped_ids.is_empty() {
        problems
            .push(format!("cannot send {}: cancelled, or excluded by outbox.only", quoted_list(skipped_ids)));
    }
    if let Some(time) = &output.pruned_until {
        problems.push(format!(
            "cannot send the whole period: events up to {time} have been pruned from the outbox"
        ));
    }
    problems
}

async fn apply_decisions(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    replay: &Replay,
    plan: &mut ReplayPlan,
) -> anyhow::Result<Decisions> {
    let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) });
    let mut routes = |row: &OutboxRow| {
        let event = mapper.map(row, Position::default(), 0).ok().flatten();
        event.as_ref().map(routes_of).unwrap_or_default()
    };
    let routes: Option<RoutesOf<'_>> = if config.routes.is_empty() { None } else { Some(&mut routes) };
    let mut progress = Progress::begin("events checked for decisions", plan.len() as u64);
    let (to, are_named) = (replay.destination(), !replay.filter.id.is_empty());
    Ok(Decisions::apply(admin, target, plan, to, are_named, routes, &mut |done| progress.set_done(done))
        .await?)
}

fn routes_of(event: &EventRow) -> Vec<Route> {
    let (first, further) = match &event.result {
        Ok(mapped) => (Ok(&mapped.message), &mapped.further),
        Err(refused) => (Err(refused), &refused.further),
    };
    let route = |result: Result<&Message, &UnmappableRow>| match result {
        Ok(message) => (Some(message.exchange.to_string()), Some(message.routing_key().to_owned())),
        Err(UnmappableRow { message, .. }) => (
            message.exchange.as_deref().map(str::to_owned),
            message.routing_key.as_deref().map(str::to_owned),
        ),
    };
    std::iter::once(first).chain(further.iter().rev().map(Result::as_ref)).map(route).collect()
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

fn print_skipped(filtered: usize, Decisions { withdrawn, discarded, .. }: &Decisions) -> anyhow::Result<()> {
    if filtered > 0 {
        print(&format!(
            "rows skipped by outbox.only: {filtered} (add --include-filtered to publish them)\n"
        ))?;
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
