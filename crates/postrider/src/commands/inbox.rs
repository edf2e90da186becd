//! `postrider inbox`: what became of messages in a consumer's database.

use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::{Admin, InboxFilter, InboxRecord, InboxRow, Prunable};

use super::NOT_ASKED;
use crate::cli::Inbox;
use crate::config::Config;
use crate::config::build;
use crate::output::table::{self, note, or_dash, plain, say};

const HEADER: [&str; 7] = ["consumer", "source", "id", "status", "attempts", "received", "error"];

/// What is the matter with such a database: more often than not it is the sender's.
pub(super) const NO_INBOX: &str = "find an inbox in this database: set postgres.url to the consumer's database, where \
                                   its inbox is; if it has none yet, make it there with `postrider init --inbox`";

/// Does what the command says.
pub(crate) async fn inbox(config: &Config, command: &Inbox) -> anyhow::Result<ExitCode> {
    let admin = Admin::connect(&build::server(config)?).await?;
    if !admin.has_inbox().await? {
        bail!(NO_INBOX);
    }
    match command {
        Inbox::List { consumer, id, all_states, limit, output } => {
            let filter =
                InboxFilter { consumer: consumer.clone(), message_id: id.clone(), completed: *all_states };
            let rows = admin.inbox_rows(&filter, *limit).await?;
            if output.json {
                return table::print_json(&rows);
            }
            table::print(&HEADER, &rows.iter().map(cells).collect::<Vec<_>>())?;
        }
        Inbox::Show { consumer, id, source, output } => {
            let records = admin.inbox_records(consumer, id, source.as_deref()).await?;
            let record = only(&records)?;
            if output.json {
                return table::print_json(record);
            }
            say(&page(record))?;
        }
        Inbox::Retry { consumer, id, source } => {
            if !admin.inbox_retry(consumer, source, id).await? {
                bail!("find such a message that failed or is to be reconciled: see `postrider inbox list`");
            }
            say("it is handled afresh when it is delivered again\n")?;
        }
        Inbox::Discard { consumer, id, source, yes } => {
            let records = admin.inbox_records(consumer, id, Some(source)).await?;
            return discard(&admin, only(&records)?, *yes).await;
        }
        Inbox::Prune { older_than, consumer, failed, dry_run, yes } => {
            let rows = Prunable { older_than: *older_than, consumer: consumer.clone(), failed: *failed };
            return prune(&admin, &rows, *dry_run, *yes).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Forgets one message that nobody will handle.
async fn discard(admin: &Admin, record: &InboxRecord, yes: bool) -> anyhow::Result<ExitCode> {
    let row = &record.row;
    match row.status.as_str() {
        "completed" => bail!(
            "discard a completed row: it protects from duplicates, and `postrider inbox prune` deletes it in its time"
        ),
        "processing" => bail!(
            "discard a message that a worker has until {}: afterwards, or when it has failed",
            or_dash(record.lease_until.as_deref())
        ),
        _ => {}
    }
    if !yes {
        let lost = match row.status.as_str() {
            "reconcile" => "that its effect outside may have taken place, which nobody has looked at",
            _ => "how often it failed, and why",
        };
        note(&format!(
            "postrider: the row of message {} of consumer {} ({}, {} attempts, last error: {}) would be lost, and with it \
             {lost}; if the message is delivered again, it is new; nothing was deleted, do it with --yes",
            plain(&row.message_id),
            plain(&row.consumer),
            row.status,
            row.attempts,
            or_dash(row.last_error.as_deref().map(plain))
        ));
        return Ok(ExitCode::from(NOT_ASKED));
    }
    if !admin.inbox_discard(&row.consumer, &row.source, &row.message_id).await? {
        bail!("discard the row: it has changed meanwhile, see `postrider inbox show`");
    }
    say(&format!("deleted the row of {}\n", plain(&row.message_id)))?;
    Ok(ExitCode::SUCCESS)
}

async fn prune(admin: &Admin, rows: &Prunable, dry_run: bool, yes: bool) -> anyhow::Result<ExitCode> {
    let kind = if rows.failed { "failed" } else { "completed" };
    if dry_run {
        let count = admin.inbox_prunable(rows).await?;
        say(&format!("would delete {count} {kind} rows\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    if !yes {
        let lost = if rows.failed {
            "how often a message failed is forgotten with its row"
        } else {
            "a message whose row is gone is handled again if it is delivered again"
        };
        note(&format!(
            "postrider: {lost}; nothing was deleted: see how many with --dry-run, do it with --yes"
        ));
        return Ok(ExitCode::from(NOT_ASKED));
    }
    let mut total = 0;
    loop {
        match admin.inbox_prune(rows).await? {
            0 => break,
            pruned => total += pruned,
        }
    }
    say(&format!("deleted {total} {kind} rows\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// The one that is meant.
fn only(records: &[InboxRecord]) -> anyhow::Result<&InboxRecord> {
    match records {
        [] => bail!("find such a message: see `postrider inbox list --all-states`"),
        [record] => Ok(record),
        several => {
            let sources = several.iter().map(|record| format!("{:?}", record.row.source)).collect::<Vec<_>>();
            bail!("choose one of several: say --source with one of {}", sources.join(", "))
        }
    }
}

/// For people: one column a line.
fn page(InboxRecord { row, content_sha256, lease_until, fence }: &InboxRecord) -> String {
    let text = |text: &Option<String>| or_dash(text.as_deref().map(plain));
    let lines = [
        ("consumer", plain(&row.consumer)),
        ("source", plain(&row.source)),
        ("id", plain(&row.message_id)),
        ("status", row.status.clone()),
        ("attempts", row.attempts.to_string()),
        ("received", row.received_at.clone()),
        ("completed", text(&row.completed_at)),
        ("content sha256", text(content_sha256)),
        ("lease owner", text(&row.lease_owner)),
        ("lease until", text(lease_until)),
        ("fence", fence.to_string()),
        ("outcome", text(&row.outcome)),
        ("last error", text(&row.last_error)),
    ];
    table::page(&lines)
}

fn cells(row: &InboxRow) -> Vec<String> {
    vec![
        plain(&row.consumer),
        plain(&row.source),
        plain(&row.message_id),
        row.status.clone(),
        row.attempts.to_string(),
        row.received_at.clone(),
        or_dash(row.last_error.as_deref().map(plain)),
    ]
}
