//! Finds the messages that the arguments of `inbox show`, `retry` and `discard` refer to.

use std::collections::HashSet;

use anyhow::bail;
use postrider_postgres::{Admin, Error};
use postrider_terminal::notice;
use postrider_terminal::table::quoted_list;

use super::arguments::MessageSelection;
use crate::inboxes::deferred::{PAGE, Selection, oldest_first};
use crate::inboxes::rows::{InboxRecord, inbox_records};

pub(super) enum Target {
    /// A row of the inbox table.
    Row(Box<InboxRecord>),
    /// One deferred message, which was named by its id or number.
    One(Selection),
    /// The deferred messages of some aggregates, or all of them.
    Many(Selection),
}

impl Target {
    /// The number of a single deferred message.
    pub(super) fn number(&self) -> Option<i64> {
        if let Self::One(selection) = self { Some(*selection.numbers.start()) } else { None }
    }
}

/// A command that changes a message by its id does not guess the source.
pub(super) fn source_to_change<'a>(messages: &MessageSelection, source: Option<&'a str>) -> Option<&'a str> {
    source.or((!messages.filter.id.is_empty()).then_some(""))
}

/// Returns one target for each id, or else a single one. It fails for an unknown id, so that the command then changes nothing.
pub(super) async fn resolve(
    admin: &Admin,
    messages: &MessageSelection,
    source: Option<&str>,
) -> anyhow::Result<Vec<Target>> {
    let MessageSelection { consumer, filter } = messages;
    let selection = Selection {
        consumer: Some(consumer.clone()),
        source: source.map(str::to_owned),
        aggregates: filter.aggregate.clone(),
        ..Selection::default()
    };
    if let Some(number) = filter.number {
        return Ok(vec![Target::One(Selection { numbers: number..=number, ..selection })]);
    }
    if filter.id.is_empty() {
        return Ok(vec![Target::Many(selection)]);
    }
    let (mut targets, mut seen) = (Vec::new(), HashSet::new());
    for id in filter.id.iter().filter(|id| seen.insert(*id)) {
        let records = inbox_records(admin, consumer, id, source).await?;
        targets.push(
            resolve_id(admin, records, Selection { message_id: Some(id.clone()), ..selection.clone() })
                .await?,
        );
    }
    Ok(targets)
}

/// An id names a deferred message, or else one of the inbox's `records`. It never names a mismatch, because that has
/// the id of another message.
async fn resolve_id(
    admin: &Admin,
    mut records: Vec<InboxRecord>,
    selection: Selection,
) -> anyhow::Result<Target> {
    let id = selection.message_id.clone().unwrap_or_default();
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
        ([], 0) => bail!("find such a message: see `postrider inbox list --all-states` for the id {id:?}"),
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
