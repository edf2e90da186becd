//! `postrider recover`: repairs the slot or the polling triggers and publishes the events that were missed.
//!
//! Every outbox row that is not known to be delivered is published with its original id and body, before any
//! further event from the slot.

pub(crate) mod arguments;

use std::process::ExitCode;

use postrider_config::{Config, build};
use postrider_lookup::broker::check_broker;
use postrider_postgres::preflight::{self, Intent, tables};
use postrider_postgres::source::{self, SlotProof};
use postrider_postgres::{
    Admin, BackfillProgress, DeliveredBefore, Error, Inspection, Recovery, RelayTarget, Skipped, SlotRepair,
    setup,
};
use postrider_service::run::recovery::driver::{APPROXIMATE_ORDER, Seen};
use postrider_service::run::recovery::plan::{Policy, Step};
use postrider_terminal::table::{count, escape};
use postrider_terminal::{notice, print, report};
use serde_json::json;

use self::arguments::Recover;
use crate::connection::{check_event_times, connect_to_relay};
use crate::exit::{exit_code, unconfirmed};
use crate::setup::backfill;

/// Runs `postrider recover`.
pub(crate) async fn recover(config: &Config, args: &Recover) -> anyhow::Result<ExitCode> {
    with_report(args, Box::pin(run_steps(config, args))).await
}

/// With `--json`, the steps add to one report, which begins with these keys and is printed even if they fail.
pub(crate) async fn with_report(
    args: &Recover,
    steps: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    let keys = json!({
        "dry_run": args.dry_run, "problem": null, "events": 0, "objects": [], "sent": 0, "quarantined": 0,
        "dismissed": [],
    });
    report::run(args.output.json, keys, steps).await
}

/// Resumes an interrupted backfill, then repairs the slot and its gaps.
async fn run_steps(config: &Config, args: &Recover) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?;
    if !args.dismiss {
        build::publisher(config)?;
    }
    let admin = connect_to_relay(config, Intent::SetUp).await?;
    if !args.dismiss {
        check_broker(config, &admin).await?;
    }
    if args.margin.is_some() {
        check_event_times(&admin, &target).await?;
    }
    let backfill_config = backfill_config(config, args);
    let mut driver = backfill::driver(config, Policy::Recover, args.creation);
    driver.margin = args.margin.unwrap_or(driver.margin);
    let (mut step, mut seen) = driver.preview(&admin, &target).await?;
    let interrupted = step == Step::SendBackfill;
    if interrupted {
        report::add("problem", "an interrupted backfill");
        if args.dry_run || args.dismiss {
            return report_interrupted_backfill(args);
        }
        print("resuming an interrupted backfill\n")?;
        if backfill::send(&backfill_config, &admin, &target).await? != ExitCode::SUCCESS {
            return Ok(ExitCode::FAILURE);
        }
        (step, seen) = driver.preview(&admin, &target).await?;
    }
    if step == Step::Done {
        if let Err(loss) = seen.inspection.check_no_loss(&target) {
            if !args.dismiss && !args.dry_run {
                return Err(Error::from(loss).into());
            }
            report::add("problem", &loss.what);
            print(&format!("found: {}\n", escape(&loss.what)))?;
            return if args.dismiss {
                dismiss(&admin, &target, args.yes).await
            } else {
                Ok(ExitCode::SUCCESS)
            };
        }
        return report_no_gap(&admin, &target, &seen, interrupted).await;
    }
    let Some(recovery) = driver.recovery_at(step, &seen) else { return Err(seen.into_error().into()) };
    let inspection = seen.inspection;
    if args.dismiss && recovery.slot != SlotRepair::None {
        return Err(Error::from(recovery.problem).into());
    }
    print_plan(&admin, &target, &recovery).await?;
    if args.dismiss {
        return dismiss(&admin, &target, args.yes).await;
    }
    print_caveats(&backfill_config, &inspection, &recovery);
    for (table, time) in source::given_up_before(&admin, &target, &inspection).await? {
        notice(&format!(
            "the rows of {table} from before {time} are left out, because they were delivered or given up; if the application backdates its \
             events, send those with postrider replay"
        ));
    }
    if args.dry_run {
        if source::is_backfill_order_approximate(&admin, &target, &recovery.backfill).await? {
            notice(APPROXIMATE_ORDER);
        }
        return Ok(ExitCode::SUCCESS);
    }
    if args.include_filtered && inspection.poller().is_some_and(|poller| poller.leased) {
        anyhow::bail!("send filtered rows: the running relay would apply outbox.only to them; stop it first");
    }
    backfill::repair(&admin, &target, &recovery, &driver).await?;
    let mut exit = backfill::send(&backfill_config, &admin, &target).await?;
    if exit == ExitCode::SUCCESS && recovery.slot == SlotRepair::Keep {
        exit = backfill::drain_slot(config, &admin, &target).await?;
    }
    if exit == ExitCode::SUCCESS {
        preflight::inspect(&admin, &target).await?.check_no_loss(&target).map_err(Error::from)?;
        print("next: postrider run\n")?;
    }
    Ok(exit)
}

/// The configuration with which the missed rows are sent.
fn backfill_config(config: &Config, args: &Recover) -> Config {
    let mut backfill_config = config.clone();
    if args.include_filtered {
        backfill_config.outbox.only.clear();
        backfill_config.routes.iter_mut().for_each(|route| route.config.outbox.only.clear());
    }
    backfill_config
}

/// Neither `--dry-run` nor `--dismiss` resumes a backfill, and the latter fails because of it.
fn report_interrupted_backfill(args: &Recover) -> anyhow::Result<ExitCode> {
    print(
        "found: an interrupted backfill; postrider recover resumes it, and postrider init --existing skip abandons it\n",
    )?;
    Ok(exit_code(!args.dismiss))
}

/// Says that nothing is left to recover. Fails if a configured table is not read, or if the slot cannot be decoded.
async fn report_no_gap(
    admin: &Admin,
    target: &RelayTarget,
    Seen { inspection, proof, .. }: &Seen,
    has_resumed: bool,
) -> anyhow::Result<ExitCode> {
    tables::check_all_are_read(inspection, target).map_err(Error::from)?;
    source::require_no_repair(admin, target).await?;
    Box::pin(source::check_decodable(admin, target, inspection)).await.map_err(Error::from)?;
    if let Some(SlotProof::Unproven(why)) = proof {
        notice(&format!("nothing proves that the slot decodes every event, because {why}"));
    }
    let is_proven = inspection.poller().is_some() || *proof == Some(SlotProof::Proven);
    let state = if is_proven { "is healthy" } else { "has no recorded gap" };
    let no_gap = format!("{} {state}: there is nothing to recover\n", inspection.source_name(target));
    print(if has_resumed { "next: postrider run\n" } else { &no_gap })?;
    Ok(ExitCode::SUCCESS)
}

/// Says which events the recovery may miss or repeat.
fn print_caveats(backfill_config: &Config, inspection: &Inspection, recovery: &Recovery) {
    let has_time = inspection.record.as_ref().is_some_and(|record| record.confirmed_at.is_some());
    if has_time && recovery.backfill.delivered == Some(DeliveredBefore::None) {
        notice(
            "every row is sent; if you trust the event times, --margin 1h skips those more than an hour before the last checkpoint",
        );
    }
    if !backfill_config.outbox.only.is_empty() {
        notice(
            "outbox.only is applied to the rows as they are now; use --include-filtered if those columns change after the insert",
        );
    }
    if backfill_config.outbox.names.id.is_empty() {
        notice(
            "outbox.id is empty, so recovered events get new ids; an inbox cannot recognize those that it has already handled",
        );
    }
}

async fn dismiss(admin: &Admin, target: &RelayTarget, confirmed: bool) -> anyhow::Result<ExitCode> {
    if !confirmed {
        return Ok(unconfirmed(
            "missed events would never be sent, and prune could delete their rows; nothing was changed, add --yes to confirm",
        ));
    }
    for gap in setup::dismiss_gaps(admin, target, |_| true).await? {
        Skipped::Gap(&gap).record(admin, target.slot()).await?;
        report::add("dismissed", gap);
    }
    let inspection = preflight::inspect(admin, target).await?;
    preflight::dismiss_losses(admin, target.slot()).await?;
    for gap in inspection.unrecoverable_gaps() {
        report::add("dismissed", gap);
    }
    tables::check_all_are_read(&inspection, target).map_err(Error::from)?;
    print("the gap is dismissed\n")?;
    Ok(ExitCode::SUCCESS)
}

async fn print_plan(admin: &Admin, target: &RelayTarget, recovery: &Recovery) -> anyhow::Result<()> {
    print(&format!("found: {}\n", escape(&recovery.problem.what)))?;
    let BackfillProgress { rows, sent } = source::count_backfill(admin, target, &recovery.backfill).await?;
    let selection = match &recovery.backfill.delivered {
        Some(DeliveredBefore::Gap(..)) => "in the gap".to_owned(),
        Some(DeliveredBefore::Transaction(xid)) => {
            format!("not known to be delivered (selected by transaction id, starting at {xid})")
        }
        Some(DeliveredBefore::Time { at, margin }) => format!(
            "not known to be delivered (selected by event time, starting {} s before {at})",
            margin.as_secs()
        ),
        Some(DeliveredBefore::None) | None => {
            "not known to be delivered (no checkpoint is recorded for this cluster)".to_owned()
        }
    };
    report::add("problem", &recovery.problem.what);
    report::add("events", rows - sent);
    print(&format!("in the outbox: {}, {} of them {selection}\n", count(rows, "event"), rows - sent))
}
