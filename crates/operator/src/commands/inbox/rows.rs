//! `postrider inbox retry`, `discard` and `prune` for the rows of the inbox table.

use std::process::ExitCode;

use postrider_postgres::{Admin, Prunable, prune};
use postrider_terminal::print;
use postrider_terminal::progress::Progress;
use postrider_terminal::table::{count, escape, escape_or_dash, or_dash};

use crate::exit::{failure, unconfirmed};
use crate::inboxes::rows::{InboxRecord, InboxRow, inbox_discard, inbox_retry};

/// Resets the attempts of a failed or unreconciled message.
pub(super) async fn retry(admin: &Admin, row: &InboxRow) -> anyhow::Result<ExitCode> {
    if !inbox_retry(admin, &row.consumer, &row.source, &row.message_id).await? {
        let id = escape(&row.message_id);
        return Ok(failure(&format!("{id} is neither failed nor unreconciled: see `postrider inbox list`")));
    }
    print(&format!("{} will be processed on its next delivery\n", escape(&row.message_id)))?;
    Ok(ExitCode::SUCCESS)
}

/// Deletes the row of a failed or unreconciled message.
pub(super) async fn discard(admin: &Admin, record: &InboxRecord, yes: bool) -> anyhow::Result<ExitCode> {
    let row = &record.row;
    let refuse = |why: &str| Ok(failure(&format!("{} was not discarded: {why}", escape(&row.message_id))));
    match row.status.as_str() {
        "completed" => {
            return refuse(
                "a completed row protects from duplicates; use `postrider inbox prune` to delete old rows",
            );
        }
        "processing" => {
            let until = or_dash(record.lease_until.as_deref());
            return refuse(&format!(
                "a worker has leased it until {until}; try again after the lease expires or the attempt fails"
            ));
        }
        _ => {}
    }
    if !yes {
        let lost = match row.status.as_str() {
            "reconcile" => "the record that its external effect may already have happened",
            _ => "its failure history",
        };
        return Ok(unconfirmed(&format!(
            "the row of message {} of consumer {} ({}, {}, last error: {}) would be \
             lost, including {lost}; a later delivery would count as new; nothing was deleted, add --yes \
             to confirm",
            escape(&row.message_id),
            escape(&row.consumer),
            row.status,
            count(row.attempts.try_into().unwrap_or_default(), "attempt"),
            escape_or_dash(row.last_error.as_deref())
        )));
    }
    if !inbox_discard(admin, &row.consumer, &row.source, &row.message_id).await? {
        return refuse("its row changed concurrently; see `postrider inbox show`");
    }
    print(&format!("deleted the row of {}\n", escape(&row.message_id)))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn prune(
    admin: &Admin,
    rows: &Prunable,
    dry_run: bool,
    yes: bool,
) -> anyhow::Result<ExitCode> {
    let kind = if rows.failed { "failed row" } else { "completed row" };
    if dry_run {
        print(&format!("would delete {}\n", count(prune::inbox_prunable(admin, rows).await?, kind)))?;
        return Ok(ExitCode::SUCCESS);
    }
    if !yes {
        let lost = if rows.failed {
            "deleting a failed row resets the message's attempt count"
        } else {
            "after its row is deleted, a redelivered message is processed again"
        };
        return Ok(unconfirmed(&format!(
            "{lost}; nothing was deleted: use --dry-run to count the rows, or --yes to confirm"
        )));
    }
    // Counting the rows first would need privileges on the table, which a consumer's role lacks.
    let mut progress = Progress::without_total("rows deleted");
    let total = prune::prune_inbox(admin, rows, &mut |deleted| progress.set_done(deleted)).await?;
    drop(progress);
    print(&format!("deleted {}\n", count(total, kind)))?;
    Ok(ExitCode::SUCCESS)
}
