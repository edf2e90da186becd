//! `postrider inbox list`: the rows of the inbox and the deferred messages in one list.

use std::process::ExitCode;

use anyhow::Context;
use postrider_postgres::{Admin, Error};
use postrider_relay::AggregateKey;
use postrider_terminal::table::{escape, escape_or_dash, or_dash, print_table};
use postrider_terminal::{notice, print_json};
use serde::Serialize;

use crate::inboxes::deferred::{Message, Selection, oldest_first};
use crate::inboxes::rows::inbox_rows;
use crate::inboxes::rows::{InboxFilter, InboxRow};

const HEADER: [&str; 9] =
    ["consumer", "source", "id", "status", "attempts", "received", "error", "aggregate", "number"];

#[derive(Serialize)]
#[serde(untagged)]
enum Entry {
    Row(InboxRow),
    Deferred(Message),
}

impl Entry {
    fn row(&self) -> &InboxRow {
        match self {
            Self::Row(row) | Self::Deferred(Message { row, .. }) => row,
        }
    }

    fn cells(&self) -> Vec<String> {
        let row = self.row();
        let (aggregate, number) = match self {
            Self::Row(_) => (None, None),
            Self::Deferred(message) => (message.aggregate.as_deref(), Some(message.number)),
        };
        vec![
            escape(&row.consumer),
            escape(&row.source),
            escape_or_dash(Some(row.message_id.as_str()).filter(|id| !id.is_empty())),
            row.status.clone(),
            row.attempts.to_string(),
            row.received_at.clone(),
            escape_or_dash(row.last_error.as_deref()),
            escape_or_dash(aggregate),
            or_dash(number),
        ]
    }
}

/// Lists the stopped messages first, so that the followers of a busy aggregate cannot push them beyond the limit.
pub(super) async fn list(
    admin: &Admin,
    filter: &InboxFilter,
    aggregates: &[AggregateKey],
    limit: u32,
    json: bool,
) -> anyhow::Result<ExitCode> {
    // One more entry shows whether the list is complete.
    let wanted = limit.saturating_add(1).min(i32::MAX.cast_unsigned());
    // The rows of the inbox do not record their aggregates.
    let rows = if aggregates.is_empty() { inbox_rows(admin, filter, wanted).await? } else { Vec::new() };
    let mut entries: Vec<_> = rows.into_iter().map(Entry::Row).collect();
    let selection = Selection {
        consumer: filter.consumer.clone(),
        message_id: filter.message_id.clone(),
        aggregates: aggregates.to_vec(),
        ..Selection::default()
    };
    let added = add_deferred(admin, &selection, wanted, &mut entries).await;

    entries.sort_by_cached_key(|entry| (entry.row().status != "stopped", entry.row().received_at.clone()));
    let is_cut = entries.len() > limit as usize;
    entries.truncate(limit as usize);
    if json {
        print_json(&entries)?;
    } else {
        print_table(&HEADER, entries.iter().map(Entry::cells))?;
    }
    if is_cut {
        notice(&format!("listed the first {limit}; raise --limit to list more"));
    }
    added.context("list everything")?;
    Ok(ExitCode::SUCCESS)
}

async fn add_deferred(
    admin: &Admin,
    selection: &Selection,
    limit: u32,
    entries: &mut Vec<Entry>,
) -> Result<(), Error> {
    for stopped in [true, false] {
        let messages = oldest_first(admin, selection, Some(stopped), limit).await?;
        entries.extend(messages.into_iter().map(Entry::Deferred));
    }
    Ok(())
}
