//! `postrider inbox`: inspects and maintains the inbox table in a consumer's database.

use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::{Admin, InboxFilter, InboxRecord, InboxRow, Prunable};

use super::unconfirmed;
use crate::cli::{Inbox, MessageKey};
use crate::config::{Config, build};
use crate::output::table::{count, escape, escape_or_dash, or_dash, print_table, properties};
use crate::output::{print, print_json};

const HEADER: [&str; 7] = ["consumer", "source", "id", "status", "attempts", "received", "error"];

/// The usual cause is that `postgres.url` still points to the producer's database.
pub(super) const NO_INBOX: &str = "find an inbox in this database: set postgres.url to the consumer's database, or create the inbox with \
     `postrider init --inbox`";

pub(crate) async fn inbox(config: &Config, command: &Inbox) -> anyhow::Result<ExitCode> {
    let admin = Admin::connect(&build::server(config)?.allow_pooler()).await?;
    if !admin.has_inbox().await? {
        bail!(NO_INBOX);
    }
    match command {
        Inbox::List { consumer, id, all_states, limit, output } => {
            let filter =
                InboxFilter { consumer: consumer.clone(), message_id: id.clone(), completed: *all_states };
            let rows = admin.inbox_rows(&filter, *limit).await?;
            if output.json {
                return print_json(&rows);
            }
            print_table(&HEADER, rows.iter().map(cells))?;
        }
        Inbox::Show { key: MessageKey { consumer, id }, source, output } => {
            let records = admin.inbox_records(consumer, id, source.as_deref()).await?;
            let record = single(&records)?;
            if output.json {
                return print_json(record);
            }
            print(&format_record(record))?;
        }
        Inbox::Retry { key: MessageKey { consumer, id }, source } => {
            if !admin.inbox_retry(consumer, source, id).await? {
                bail!("find a failed or unreconciled message with this id: see `postrider inbox list`");
            }
            print("the message will be processed on its next delivery\n")?;
        }
        Inbox::Discard { key: MessageKey { consumer, id }, source, yes } => {
            let records = admin.inbox_records(consumer, id, Some(source)).await?;
            return discard(&admin, single(&records)?, *yes).await;
        }
        Inbox::Prune { older_than, consumer, failed, dry_run, yes } => {
            let rows = Prunable { older_than: *older_than, consumer: consumer.clone(), failed: *failed };
            return prune(&admin, &rows, *dry_run, *yes).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Deletes the row of a failed or unreconciled message.
async fn discard(admin: &Admin, record: &InboxRecord, yes: bool) -> anyhow::Result<ExitCode> {
    let row = &record.row;
    match row.status.as_str() {
        "completed" => bail!(
            "discard a completed row: it protects from duplicates; use `postrider inbox prune` to delete \
             old rows"
        ),
        "processing" => bail!(
            "discard a message that a worker has leased until {}: try again after the lease expires or the \
             attempt fails",
            or_dash(record.lease_until.as_deref())
        ),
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
    if !admin.inbox_discard(&row.consumer, &row.source, &row.message_id).await? {
        bail!("discard the row: it changed concurrently; see `postrider inbox show`");
    }
    print(&format!("deleted the row of {}\n", escape(&row.message_id)))?;
    Ok(ExitCode::SUCCESS)
}

async fn prune(admin: &Admin, rows: &Prunable, dry_run: bool, yes: bool) -> anyhow::Result<ExitCode> {
    let kind = if rows.failed { "failed row" } else { "completed row" };
    if dry_run {
        print(&format!("would delete {}\n", count(admin.inbox_prunable(rows).await?, kind)))?;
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
    let mut total = 0;
    while let pruned @ 1.. = admin.inbox_prune(rows).await? {
        total += pruned;
    }
    print(&format!("deleted {}\n", count(total, kind)))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the only record, or an error that explains how to select one.
fn single(records: &[InboxRecord]) -> anyhow::Result<&InboxRecord> {
    match records {
        [] => bail!("find such a message: see `postrider inbox list --all-states`"),
        [record] => Ok(record),
        several => {
            let sources = several.iter().map(|record| format!("{:?}", record.row.source)).collect::<Vec<_>>();
            bail!(
                "choose between several messages with this id: give --source with one of {}",
                sources.join(", ")
            )
        }
    }
}

/// Formats a record with one field per line.
fn format_record(InboxRecord { row, content_sha256, lease_until, fence }: &InboxRecord) -> String {
    let lines = [
        ("consumer", escape(&row.consumer)),
        ("source", escape(&row.source)),
        ("id", escape(&row.message_id)),
        ("status", row.status.clone()),
        ("attempts", row.attempts.to_string()),
        ("received", row.received_at.clone()),
        ("completed", escape_or_dash(row.completed_at.as_deref())),
        ("content sha256", escape_or_dash(content_sha256.as_deref())),
        ("lease owner", escape_or_dash(row.lease_owner.as_deref())),
        ("lease until", escape_or_dash(lease_until.as_deref())),
        ("fence", fence.to_string()),
        ("outcome", escape_or_dash(row.outcome.as_deref())),
        ("last error", escape_or_dash(row.last_error.as_deref())),
    ];
    properties(&lines)
}

fn cells(row: &InboxRow) -> Vec<String> {
    vec![
        escape(&row.consumer),
        escape(&row.source),
        escape(&row.message_id),
        row.status.clone(),
        row.attempts.to_string(),
        row.received_at.clone(),
        escape_or_dash(row.last_error.as_deref()),
    ]
}
