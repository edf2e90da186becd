//! `postrider init`: creates or upgrades the database objects.

pub(crate) mod arguments;
mod consumers;
mod left_out;
mod own_poller;
mod summary;
mod table_changes;
mod tables;

use std::process::ExitCode;

use anyhow::bail;
use postrider_config::{Config, build};
use postrider_lookup::broker::check_broker;
use postrider_postgres::connect::roles::{CONSUMER, RoleNames};
use postrider_postgres::preflight::identity::Identity;
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, Backfill, Planned, RelayTarget, Skipped, Source, marking, setup, source};
use postrider_relay::RowFilter;
use postrider_service::run::recovery::driver::Driver;
use postrider_service::run::recovery::plan::{Policy, Step};
use postrider_terminal::{notice, print, print_stderr, report};

use self::arguments::{Existing, Init, SourceName};
use self::summary::{Summary, print_main_objects, table_list};
use self::table_changes::{TableChanges, is_gap_of_added_table};
use crate::arguments::{Output, SlotCreation};
use crate::connection::{self, check_configuration};
use crate::setup::{backfill, existing_rows};

/// What `init` has decided to do for a relay.
struct Plan {
    source: Source,
    change: Change,
    /// The rows of `--existing publish`.
    backfill: Option<Backfill>,
    /// The relay is new, and nobody has decided about older rows because there were none.
    expects_no_rows: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Create,
    /// A relay that has never run is removed, and then created again.
    StartOver,
    SwitchSource,
    /// The relay exists, and only missing or outdated objects are installed.
    Update,
}

impl Plan {
    fn is_new(&self) -> bool {
        matches!(self.change, Change::Create | Change::StartOver)
    }
}

/// Runs `postrider init`. With `--json`, its steps add to one report, which begins with these keys.
pub(crate) async fn init(config: &Config, args: &Init) -> anyhow::Result<ExitCode> {
    let keys = serde_json::json!({"dry_run": args.dry_run, "source": null, "objects": [], "sent": 0, "quarantined": 0});
    report::run(args.output.json, keys, Box::pin(run_steps(config, args))).await
}

/// Runs `postrider init --existing skip`.
pub(crate) async fn set_up_without_old_rows(
    config: &Config,
    source: Source,
    creation: SlotCreation,
) -> anyhow::Result<ExitCode> {
    let args = Init {
        dry_run: false,
        inbox: false,
        roles: false,
        source: (source == Source::Polling).then_some(SourceName::Polling),
        existing: Some(Existing::Skip),
        subscribers_ready: false,
        verbose: false,
        creation,
        output: Output::default(),
    };
    init(config, &args).await
}

/// Prints what the database now has, followed by the next command to run.
async fn run_steps(config: &Config, init: &Init) -> anyhow::Result<ExitCode> {
    if init.inbox {
        return init_inbox(config, init).await;
    }
    let server = connection::server(config)?;
    let target = build::target(config)?;
    let admin = Admin::connect(&server).await?;
    check_configuration(&admin, &target, Intent::SetUp).await?;
    Box::pin(tables::refuse_ambiguous(&admin, &target)).await?;
    let plan = Box::pin(plan(config, init, &admin, &target)).await?;
    if init.dry_run {
        dry_run(config, &admin, &target, init, &plan).await?;
        return Ok(ExitCode::SUCCESS);
    }
    if plan.backfill.is_some() {
        // Validate the broker settings before creating anything.
        build::publisher(config)?;
    }
    match check_broker(config, &admin).await {
        Err(error) if plan.backfill.is_some() => return Err(error.into()),
        // A deployment runs this command before an operator can decide, so it neither fails nor changes the brokers.
        Err(postrider_postgres::Error::Stop(problem)) => notice(&problem.to_string()),
        _ => {}
    }
    if init.roles {
        setup::check_role_creation(&admin, &target, plan.source).await?;
    }
    if plan.change == Change::StartOver {
        Box::pin(own_poller::remove_unused(&admin, &target)).await?;
    }
    if init.existing == Some(Existing::Skip) {
        abandon_backfill(&admin, &target).await?;
    }
    let table_changes = Box::pin(TableChanges::prepare(config, &admin, &target)).await;
    Box::pin(install(config, init, &admin, &target, &plan)).await?;
    if !init.verbose {
        print(&format!("outbox: {}\n", table_list(target.tables())))?;
    }
    warn_about_privileges(&admin).await?;
    Box::pin(table_changes.record(&admin, &target)).await?;
    Box::pin(handle_existing_rows(config, init, &admin, target, &plan, &table_changes)).await
}

/// Checks the request against the database, without changing anything.
async fn plan(config: &Config, init: &Init, admin: &Admin, target: &RelayTarget) -> anyhow::Result<Plan> {
    let rows = Backfill { columns: config.outbox.columns(), delivered: None };
    let recorded = preflight::source(admin, target.slot()).await?;
    let source = choose_source(init, admin, target, recorded).await?;
    if source == Source::Polling {
        build::check_polling(config).map_err(postrider_postgres::Error::from)?;
    }
    report::add("source", source);
    check_subscribers(init, admin, Some((target, source))).await?;
    let mut expects_no_rows = false;
    let change = if Box::pin(own_poller::must_start_over(config, init, admin, target, &rows)).await? {
        Change::StartOver
    } else {
        match preflight::inspect(admin, target).await.map(|inspection| inspection.record.is_some()) {
            Ok(true) if source == recorded => Change::Update,
            Ok(true) => Change::SwitchSource,
            Err(error) if source != recorded => return Err(error.into()),
            Ok(false) => {
                // With marking, the rows say which of them are unsent, and the decision can be made later. The triggers
                // of a database that was made from a schema-only dump have captured its rows.
                expects_no_rows = init.existing.is_none()
                    && config.outbox.marking().is_none()
                    && !preflight::has_polling_triggers(admin, target.slot()).await?;
                Change::Create
            }
            // The installation explains a failed inspection better.
            Err(_) => Change::Create,
        }
    };
    if expects_no_rows {
        existing_rows::refuse(admin, target).await?;
    }
    let backfill = (init.existing == Some(Existing::Publish)).then_some(rows);
    Ok(Plan { source, change, backfill, expects_no_rows })
}

/// Gives up the rest of an interrupted backfill, if there is one.
async fn abandon_backfill(admin: &Admin, target: &RelayTarget) -> anyhow::Result<()> {
    let Ok(inspection) = preflight::inspect(admin, target).await else { return Ok(()) };
    let Err(unfinished) = inspection.check_backfill_done(target) else { return Ok(()) };
    inspection.check_schema_version().map_err(postrider_postgres::Error::from)?;
    if let Some(pid) = inspection.slot.as_ref().and_then(|slot| slot.active_pid) {
        bail!("skip the existing rows: they are being sent (server pid {pid}); stop that process first");
    }
    Skipped::Existing.record(admin, target.slot()).await?;
    source::finish_backfill(admin, target).await?;
    print(&format!("backfill abandoned: {}\n", unfinished.what))
}

/// Creates or upgrades the schema, the source and the roles.
async fn install(
    config: &Config,
    init: &Init,
    admin: &Admin,
    target: &RelayTarget,
    plan: &Plan,
) -> anyhow::Result<()> {
    let (source, backfill) = (plan.source, plan.backfill.as_ref());
    if backfill.is_some() && source == Source::Polling && plan.change != Change::Update {
        notice("inserts into the outbox wait while its existing rows are copied");
    }
    if plan.is_new() {
        marking::delete_orphaned_receipts(admin, target.slot()).await?;
    }
    let mut summary = Summary::new(init.verbose);
    let on_progress = &mut |progress| summary.add(progress);
    match source {
        _ if plan.change == Change::SwitchSource => switch(config, init, admin, target, source).await?,
        Source::Polling => setup::init_polling(admin, target, backfill, on_progress).await?,
        Source::Wal => {
            setup::init_with_backfill(admin, target, init.creation.options(config), backfill, on_progress)
                .await?;
        }
    }
    summary.print_schema();
    preflight::start_counting_deletions(admin, target.slot()).await?;
    Identity::assign(admin, target.slot()).await?;
    if plan.expects_no_rows {
        existing_rows::record_late_arrivals(admin, target).await?;
    }
    Box::pin(record_older_rows(config, init, admin, target, plan)).await?;
    // A plain init of a second relay must not remove the comment of one that polls the same table.
    if init.source == Some(SourceName::Wal) {
        source::remove_polling_comments(admin, target).await?;
    }
    if source == Source::Polling {
        for warning in preflight::polling_warnings(admin).await? {
            notice(&warning.to_string());
        }
    }
    if init.roles {
        setup::init_roles(admin, target, &mut |progress| summary.add(progress)).await?;
        summary.print_roles();
    }
    Box::pin(tables::install_guards(admin, target, plan.is_new(), &mut summary)).await
}

/// Records what `--existing` has decided about the rows that the relay does not read.
async fn record_older_rows(
    config: &Config,
    init: &Init,
    admin: &Admin,
    target: &RelayTarget,
    plan: &Plan,
) -> Result<(), postrider_postgres::Error> {
    match (init.existing, plan.is_new()) {
        (Some(Existing::Publish), true) => marking::record_set_up(admin, target, None).await,
        (Some(Existing::Skip), true) => marking::record_set_up(admin, target, Some(Skipped::Existing)).await,
        (None, true) => marking::record_set_up(admin, target, Some(Skipped::Undecided)).await,
        (Some(Existing::Skip), false) => {
            marking::give_up_left_out_rows(admin, target, RowFilter::new(build::mapping(config)).as_ref())
                .await
        }
        (_, false) => Ok(()),
    }
}

async fn init_inbox(config: &Config, init: &Init) -> anyhow::Result<ExitCode> {
    let admin = Admin::connect(&connection::server(config)?.allow_pooler()).await?;
    check_subscribers(init, &admin, None).await?;
    if init.dry_run {
        print_plan(&setup::inbox_plan(&admin).await?)?;
    } else {
        let mut summary = Summary::new(init.verbose);
        setup::init_inbox(&admin, &mut |progress| summary.add(progress)).await?;
        summary.print_inbox();
        warn_about_privileges(&admin).await?;
        let names = RoleNames::read(&admin).await?;
        print(&format!("next: grant {} to the role that your consumer logs in as\n", names.of(CONSUMER)))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn driver(config: &Config, init: &Init, policy: Policy) -> Driver {
    let mut driver = backfill::driver(config, policy, init.creation);
    if !init.verbose {
        driver.on_progress = print_main_objects;
    }
    driver
}

/// Refuses to create tables that would stop a subscriber. If the database seems to have none, this only warns.
async fn check_subscribers(
    init: &Init,
    admin: &Admin,
    relay: Option<(&RelayTarget, Source)>,
) -> anyhow::Result<()> {
    if init.subscribers_ready {
        return Ok(());
    }
    let Some(published) = postrider_postgres::setup::published_tables(admin, relay).await? else {
        return Ok(());
    };
    if published.has_subscriber && !init.dry_run {
        return Err(postrider_postgres::Error::from(published.problem).into());
    }
    notice(&published.problem.to_string());
    Ok(())
}

async fn warn_about_privileges(admin: &Admin) -> anyhow::Result<()> {
    for problem in postrider_postgres::setup::mixed_owners(admin).await? {
        notice(&problem.to_string());
    }
    if let Some(problem) = postrider_postgres::setup::owner_backup_problem(admin).await? {
        notice(&problem.to_string());
    }
    Ok(())
}

/// The source that `--source` names, or else the one that the relay has used.
async fn choose_source(
    init: &Init,
    admin: &Admin,
    target: &RelayTarget,
    recorded: Source,
) -> anyhow::Result<Source> {
    // Later steps explain a failed inspection better.
    let inspection = preflight::inspect(admin, target).await.ok();
    let mut dropped = None;
    if let Some(inspection) = inspection.as_ref().filter(|inspection| !inspection.schema) {
        dropped = source::dropped_polling_schema(admin, target, inspection, false).await?;
    }
    let is_new = inspection.is_some_and(|inspection| inspection.record.is_none());
    Ok(match (init.source, dropped) {
        // Skipping the rows that were written without the triggers must be explicit.
        (_, Some(problem)) if init.existing.is_none() => {
            return Err(postrider_postgres::Error::from(problem).into());
        }
        (Some(SourceName::Wal), _) => Source::Wal,
        (Some(SourceName::Polling), _) | (None, Some(_)) => Source::Polling,
        (None, None) if is_new && preflight::has_polling_triggers(admin, target.slot()).await? => {
            Source::Polling
        }
        (None, None) => recorded,
    })
}

async fn switch(
    config: &Config,
    init: &Init,
    admin: &Admin,
    target: &RelayTarget,
    source: Source,
) -> anyhow::Result<()> {
    let driver = driver(config, init, Policy::Switch(source));
    let (step, seen) = driver.run(admin, target, None).await?;
    if step != Step::Done {
        return Err(seen.into_error().into());
    }
    print(if source == Source::Wal { "source: switched to wal\n" } else { "source: switched to polling\n" })
}

/// Applies `--existing` once all objects exist, and prints the next command.
async fn handle_existing_rows(
    config: &Config,
    init: &Init,
    admin: &Admin,
    target: RelayTarget,
    plan: &Plan,
    table_changes: &TableChanges,
) -> anyhow::Result<ExitCode> {
    let inspection = preflight::inspect(admin, &target).await?;
    let is_repeated = !plan.is_new() && left_out::has_finished_backfill(&inspection);
    let has_added_rows = inspection.gaps().iter().any(|gap| is_gap_of_added_table(gap, &target));
    if init.existing == Some(Existing::Publish) && inspection.check_backfill_done(&target).is_err() {
        Box::pin(consumers::require_queues(config, admin)).await?;
    }
    if init.existing != Some(Existing::Publish) {
        inspection.check_backfill_done(&target).map_err(postrider_postgres::Error::from)?;
        Box::pin(table_changes.report_gaps(admin, &target, init.existing == Some(Existing::Skip))).await?;
    } else if has_added_rows && inspection.check_backfill_done(&target).is_ok() {
        let driver = driver(config, init, Policy::Recover);
        let (step, seen) = driver.preview(admin, &target).await?;
        if step == Step::Stop {
            return Err(seen.into_error().into());
        }
        if let Some(recovery) = driver.recovery_at(step, &seen) {
            backfill::repair(admin, &target, &recovery, &driver).await?;
            if backfill::send_existing(config, admin, &target).await? != ExitCode::SUCCESS {
                return Ok(ExitCode::FAILURE);
            }
        }
    } else if inspection.backfill().is_none() {
        if config.outbox.marking().is_none() || !setup::own_poller::had_backfill(admin, &target).await? {
            return Err(own_poller::too_late(admin, &target, &inspection).await?.into());
        }
        print("existing rows: 0 sent, because the backfill was finished earlier\n")?;
    } else if is_repeated && config.outbox.marking().is_some() {
        if Box::pin(left_out::publish(config, init, admin, &target)).await? != ExitCode::SUCCESS {
            return Ok(ExitCode::FAILURE);
        }
    } else if backfill::send_existing(config, admin, &target).await? != ExitCode::SUCCESS {
        return Ok(ExitCode::FAILURE);
    } else if is_repeated {
        notice("an earlier command has sent those rows; postrider replay sends any that it has left out");
    }
    let is_prepared = init.existing.is_none()
        && config.outbox.marking().is_some()
        && setup::own_poller::is_unused(admin, &target, &inspection).await?;
    match inspection.check_columns(&target) {
        Ok(()) if is_prepared => {
            print("next: stop your poller, and run postrider init --existing publish\n")?;
        }
        Ok(()) => print("next: postrider run\n")?,
        // The slot is already retaining WAL, so report this now.
        Err(problem) => print_stderr(&format!("fix this before postrider run: {problem}")),
    }
    Ok(ExitCode::SUCCESS)
}

async fn dry_run(
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
    init: &Init,
    plan: &Plan,
) -> anyhow::Result<()> {
    if plan.change == Change::SwitchSource {
        return print(
            "-- the source would be switched, which pauses writers for a few seconds; it has no SQL script\n",
        );
    }
    let source = plan.source;
    print_plan(&match source {
        Source::Wal => setup::init_plan(admin, target, init.creation.options(config)).await?,
        Source::Polling => setup::polling_plan(admin, target).await?,
    })?;
    print_plan(&setup::guard::plan(admin, target).await?)?;
    if init.roles {
        print_plan(&setup::roles_plan_for(admin, target, source).await?)?;
    }
    if let Some(backfill) = &plan.backfill {
        let count = source::count_backfill(admin, target, backfill).await?;
        let rows = count.rows - count.sent;
        let condition = match source {
            _ if plan.change == Change::StartOver => "after the unused relay is removed and set up again",
            Source::Wal => "unless the slot already exists",
            Source::Polling => "unless the relay already polls",
        };
        print(&format!("-- existing rows: {rows} would be sent first, {condition}\n"))?;
    }
    Ok(())
}

/// Prints the plan as a script that an administrator can review and run with psql.
fn print_plan(plan: &[Planned]) -> anyhow::Result<()> {
    for planned in plan {
        let (state, sql) = if planned.present { ("present", None) } else { ("missing", Some(&planned.sql)) };
        report::add("objects", serde_json::json!({"object": planned.object, "state": state, "sql": sql}));
        if planned.present {
            print(&format!("-- {}: present\n", planned.object))?;
        } else {
            print(&format!("-- {}: missing, would be created by\n{};\n", planned.object, planned.sql))?;
        }
    }
    Ok(())
}
