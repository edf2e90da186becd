//! `postrider recover`: replaces a lost slot and publishes the events that it had not delivered.
//!
//! Every outbox row that is not known to be delivered is published with its original id and body, before any
//! event from the new slot.

use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::{
    Admin, Backfill, BackfillProgress, DeliveredBefore, FatalProblem, Inspection, Reason, RelayTarget,
};

use super::{backfill, init};
use crate::cli::Recover;
use crate::config::Config;
use crate::config::build;
use crate::output::table::{print, print_stderr};

/// Replaces the slot, resumes an interrupted backfill or fills a recorded gap, whichever applies.
pub(crate) async fn recover(config: &Config, recover: &Recover) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?;
    build::publisher(config)?;
    let admin = Admin::connect(&build::server(config)?).await?;
    let inspection = admin.inspect(&target).await?;
    let Some(loss) = recoverable_problem(&inspection, &target).map_err(postrider_postgres::Error::from)?
    else {
        if inspection.check_backfill_done(&target).is_err() && !recover.dry_run {
            print("resuming an interrupted backfill\n")?;
            return finish(config, &admin, &target).await;
        }
        if let Some(gap) = inspection.gap() {
            return fill_gap(config, &admin, &target, &inspection, gap, recover.dry_run).await;
        }
        print(&format!("the slot {} is healthy: there is nothing to recover\n", target.slot()))?;
        return Ok(ExitCode::SUCCESS);
    };
    print(&format!("found: {}\n", loss.what))?;
    let delivered_before = DeliveredBefore::of(&inspection, recover.margin);
    let rows = Backfill { columns: config.outbox.columns(), delivered: Some(delivered_before) };
    let BackfillProgress { rows: all, sent: delivered } = admin.count_backfill(&target, &rows).await?;
    print(&format!(
        "in the outbox: {all} events, {} of them not known to be delivered ({})\n",
        all - delivered,
        describe_selection(rows.delivered.as_ref())
    ))?;
    print_stderr(
        "postrider: deleted rows and logical messages cannot be recovered, because only the lost slot had \
         them",
    );
    if recover.dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(slot) = &inspection.slot {
        if let Some(pid) = slot.active_pid {
            bail!("replace the slot {}: server pid {pid} is using it; stop that relay first", target.slot());
        }
        admin.slot_drop(target.slot()).await?;
    }
    let options = init::options(recover.creation);
    admin
        .init_with_backfill(&target, options, Some(&rows), &mut |progress| init::print_progress(&progress))
        .await?;
    finish(config, &admin, &target).await
}

/// Publishes the events committed between the loss of an earlier slot and the creation of the current one.
async fn fill_gap(
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    gap: DeliveredBefore,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    print(&format!("found: the slot {} was created after an earlier one was lost\n", target.slot()))?;
    let rows = Backfill { columns: config.outbox.columns(), delivered: Some(gap) };
    let BackfillProgress { rows: all, sent: delivered } = admin.count_backfill(target, &rows).await?;
    print(&format!("in the outbox: {all} events, {} of them in the gap\n", all - delivered))?;
    if dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(pid) = inspection.slot.as_ref().and_then(|slot| slot.active_pid) {
        bail!("fill the gap: server pid {pid} is reading the slot {}; stop that relay first", target.slot());
    }
    print_stderr("postrider: later events of the same aggregates may already have been delivered");
    admin.backfill_gap(target, &rows).await?;
    finish(config, admin, target).await
}

async fn finish(config: &Config, admin: &Admin, target: &RelayTarget) -> anyhow::Result<ExitCode> {
    let sent = backfill::send(config, admin, target).await?;
    if sent == ExitCode::SUCCESS {
        print("next: postrider run\n")?;
    }
    Ok(sent)
}

/// Returns the slot's problem if a new slot would fix it. Any other problem is an error.
fn recoverable_problem(
    inspection: &Inspection,
    target: &RelayTarget,
) -> Result<Option<FatalProblem>, FatalProblem> {
    let Err(problem) = inspection.check(target) else { return Ok(None) };
    match problem.reason {
        Reason::NoSlot
        | Reason::SlotLost
        | Reason::SlotReplaced
        | Reason::SlotElsewhere
        | Reason::NoPublication
        | Reason::PublicationReplaced
        | Reason::PublicationYounger => Ok(Some(problem)),
        _ => Err(problem),
    }
}

fn describe_selection(delivered_before: Option<&DeliveredBefore>) -> String {
    match delivered_before {
        Some(DeliveredBefore::Transaction(xid)) => format!("selected by transaction id, starting at {xid}"),
        Some(DeliveredBefore::Time { at, margin }) => {
            format!("selected and ordered by event time, starting {} s before {at}", margin.as_secs())
        }
        Some(DeliveredBefore::None | DeliveredBefore::Gap(..)) | None => {
            "no checkpoint is recorded".to_owned()
        }
    }
}
