//! `postrider inbox`: inspects and maintains the inbox and the deferred messages in a consumer's database.

pub(crate) mod arguments;
mod deferred;
mod list;
mod remember;
mod rows;
mod show_deferred;

use std::process::ExitCode;

use anyhow::bail;
use postrider_config::{Config, ConfigError};
use postrider_postgres::{Admin, Error, Prunable, Server, preflight};
use postrider_terminal::notice;
use postrider_terminal::table::quoted_list;

use self::arguments::{Inbox, MessageSelection};
use self::deferred::Extent;
use crate::inboxes::deferred::{PAGE, Selection, oldest_first};
use crate::inboxes::rows::{InboxFilter, InboxRecord, inbox_records};
use crate::inboxes::{NO_INBOX, server_of};

/// What the arguments of `show`, `retry` or `discard` refer to.
enum Target {
    /// A row of the inbox table.
    Row(Box<InboxRecord>),
    /// One deferred message, which was named by its id or number.
    One(Selection),
    /// The deferred messages of some aggregates, or all of them.
    Many(Selection),
}

/// Runs a subcommand of `postrider inbox`.
pub(crate) async fn inbox(config: &Config, command: &Inbox) -> anyhow::Result<ExitCode> {
    let admin = &Admin::connect(&server(config, command)?).await?;
    if !preflight::has_inbox(admin).await? {
        bail!(NO_INBOX);
    }
    match command {
        Inbox::List { consumer, id, aggregate, all_states, limit, output } => {
            let filter =
                InboxFilter { consumer: consumer.clone(), message_id: id.clone(), completed: *all_states };
            list::list(admin, &filter, aggregate, *limit, output.json).await
        }
        Inbox::Show { messages, source, payload, output } => {
            match resolve(admin, messages, source.as_deref()).await? {
                Target::Row(record) => rows::show(&record, *payload, output.json),
                Target::One(selection) => show_deferred::one(admin, &selection, *payload, output.json).await,
                Target::Many(selection) => show_deferred::many(admin, selection, *payload, output.json).await,
            }
        }
        Inbox::Retry { messages, source } => {
            match resolve(admin, messages, source_to_change(messages, source.as_deref())).await? {
                Target::Row(record) => rows::retry(admin, &record.row).await,
                Target::One(selection) => deferred::retry(admin, selection, true).await,
                Target::Many(selection) => deferred::retry(admin, selection, false).await,
            }
        }
        Inbox::Discard { messages, source, remember: true, yes, .. } => {
            remember::discard(admin, messages, source.as_deref(), *yes).await
        }
        Inbox::Discard { messages, source, stopped, yes, .. } => {
            match resolve(admin, messages, source_to_change(messages, source.as_deref())).await? {
                Target::Row(record) => rows::discard(admin, &record, *yes).await,
                Target::One(selection) => deferred::discard(admin, selection, Extent::Message, *yes).await,
                Target::Many(selection) => {
                    let extent = if *stopped { Extent::Stopped } else { Extent::Aggregates };
                    deferred::discard(admin, selection, extent, *yes).await
                }
            }
        }
        Inbox::Prune { older_than, consumer, failed, dry_run, yes } => {
            let prunable = Prunable { older_than: *older_than, consumer: consumer.clone(), failed: *failed };
            rows::prune(admin, &prunable, *dry_run, *yes).await
        }
    }
}

/// The database of the consumer that the command names.
pub(crate) fn server(config: &Config, command: &Inbox) -> Result<Server, ConfigError> {
    let name = match command {
        Inbox::List { consumer, .. } | Inbox::Prune { consumer, .. } => consumer.as_ref(),
        Inbox::Show { messages, .. } | Inbox::Retry { messages, .. } | Inbox::Discard { messages, .. } => {
            Some(&messages.consumer)
        }
    };
    server_of(config, name.map(String::as_str))
}

/// A command that changes a message by its id does not guess the source.
fn source_to_change<'a>(messages: &MessageSelection, source: Option<&'a str>) -> Option<&'a str> {
    source.or(messages.id.as_ref().map(|_| ""))
}

async fn resolve(admin: &Admin, messages: &MessageSelection, source: Option<&str>) -> anyhow::Result<Target> {
    let selection = Selection {
        consumer: Some(messages.consumer.clone()),
        source: source.map(str::to_owned),
        message_id: messages.id.clone(),
        aggregates: messages.aggregate.clone(),
        ..Selection::default()
    };
    match (&messages.id, messages.number) {
        (Some(id), _) => {
            let records = inbox_records(admin, &messages.consumer, id, source).await?;
            resolve_id(admin, records, selection).await
        }
        (None, Some(number)) => Ok(Target::One(Selection { numbers: number..=number, ..selection })),
        (None, None) => Ok(Target::Many(selection)),
    }
}

/// An id names a deferred message, or else one of the inbox's `records`. It never names a mismatch, because that has
/// the id of another message.
async fn resolve_id(
    admin: &Admin,
    mut records: Vec<InboxRecord>,
    selection: Selection,
) -> anyhow::Result<Target> {
    let stored = match oldest_first(admin, &selection, None, PAGE).await {
        // A role that has grants only on the inbox table can still work with its rows.
        Err(Error::Stop(problem)) if !records.is_empty() => {
            notice(&format!("a deferred message may also have this id: failed to {problem}"));
            Vec::new()
        }
        result => result?,
    };
    let (messages, mismatches): (Vec<_>, Vec<_>) = stored.iter().partition(|message| message.can_be_retried);
    for mismatch in mismatches {
        notice(&format!("a mismatch with this id is stored: select it with --number {}", mismatch.number));
    }
    records.retain(|record| messages.iter().all(|message| message.row.source != record.row.source));
    match (&messages[..], records.len()) {
        ([], 0) => bail!("find such a message: see `postrider inbox list --all-states`"),
        ([], 1) => Ok(Target::Row(Box::new(records.remove(0)))),
        ([message], 0) => {
            Ok(Target::One(Selection { numbers: message.number..=message.number, ..selection }))
        }
        _ => {
            let rows =
                records.iter().map(|record| &record.row).chain(messages.iter().map(|message| &message.row));
            let sources = quoted_list(rows.map(|row| &row.source));
            bail!("choose between several messages with this id: give --source with one of {sources}")
        }
    }
}
