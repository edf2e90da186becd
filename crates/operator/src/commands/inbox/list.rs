//! `postrider inbox list`: the rows of the inbox and the deferred messages in one list.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::Context;
use postrider_config::{Config, Consumer};
use postrider_postgres::{Admin, Error};
use postrider_terminal::table::{escape, escape_or_dash, or_dash, print_table};
use postrider_terminal::{notice, print_json};
use serde::Serialize;

use crate::inboxes::connect;
use crate::inboxes::deferred::{Message, Selection, oldest_first};
use crate::inboxes::rows::inbox_rows;
use crate::inboxes::rows::{InboxFilter, InboxRow};
use crate::selection::options::Selector;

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

/// The entries of one or more inboxes.
pub(super) struct List<'a> {
    selector: &'a Selector,
    completed: bool,
    limit: u32,
    entries: Vec<Entry>,
    /// The first part that could not be read. The others are still listed.
    failure: Option<anyhow::Error>,
}

impl<'a> List<'a> {
    pub(super) fn new(selector: &'a Selector, completed: bool, limit: u32) -> Self {
        Self { selector, completed, limit, entries: Vec::new(), failure: None }
    }

    pub(super) async fn add(&mut self, admin: &Admin, consumer: Option<&str>) -> Result<(), Error> {
        // One more entry shows whether the list is complete.
        let wanted = self.limit.saturating_add(1).min(i32::MAX.cast_unsigned());
        let mut ids: BTreeSet<_> = self.selector.id.iter().cloned().map(Some).collect();
        if ids.is_empty() {
            ids.insert(None);
        }
        for message_id in ids {
            let filter =
                InboxFilter { consumer: consumer.map(str::to_owned), message_id, completed: self.completed };
            // The rows of the inbox do not record their aggregates.
            if self.selector.aggregate.is_empty() {
                self.entries.extend(inbox_rows(admin, &filter, wanted).await?.into_iter().map(Entry::Row));
            }
            let InboxFilter { consumer, message_id, .. } = filter;
            let aggregates = self.selector.aggregate.clone();
            let selection = Selection { consumer, message_id, aggregates, ..Selection::default() };
            if let Err(error) = add_deferred(admin, &selection, wanted, &mut self.entries).await {
                self.failure.get_or_insert(error.into());
            }
        }
        Ok(())
    }

    /// Adds the entries of a described consumer, unless its inbox is in the database of `listed`.
    pub(super) async fn add_described(&mut self, config: &Config, consumer: &Consumer, listed: &Admin) {
        let added = async {
            let admin = connect(config, Some(&consumer.name)).await?;
            if admin.endpoint() != listed.endpoint()
                || admin.server().database() != listed.server().database()
            {
                self.add(&admin, Some(&consumer.name)).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) =
            added.await.with_context(|| format!("read the inbox of the consumer {:?}", consumer.name))
        {
            self.failure.get_or_insert(error);
        }
    }

    /// Lists the stopped messages first, so that the followers of a busy aggregate cannot push them beyond the limit.
    pub(super) fn print(self, json: bool) -> anyhow::Result<ExitCode> {
        let Self { mut entries, limit, failure, .. } = self;
        entries
            .sort_by_cached_key(|entry| (entry.row().status != "stopped", entry.row().received_at.clone()));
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
        failure.map_or(Ok(ExitCode::SUCCESS), Err).context("list everything")
    }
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
