//! `postrider inbox show`: prints all that is stored about rows of the inbox and deferred messages.

use anyhow::ensure;
use postrider_postgres::Admin;
use postrider_terminal::notice;
use postrider_terminal::payload::Payload;
use postrider_terminal::table::{self, escape, escape_or_dash, or_dash, properties};
use postrider_terminal::{print, print_json};
use serde::Serialize;
use serde_json::Value;

use super::deferred::NOT_FOUND;
use super::target::Target;
use crate::inboxes::deferred::{Message, PAGE, content, oldest_first};
use crate::inboxes::rows::InboxRecord;
use crate::listing::Listing;

/// The keys of `--json`. They include all keys of a row of the inbox.
#[derive(Serialize)]
struct Details {
    #[serde(flatten)]
    message: Message,
    content_sha256: String,
    lease_until: Option<String>,
    fence: i64,
    /// The stored JSON document. Properties in another format become a string of hexadecimal digits.
    properties: Value,
    /// Only with `--payload`.
    #[serde(flatten)]
    payload: Option<Payload>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Entry {
    Row(Box<InboxRecord>),
    Deferred(Box<Details>),
}

impl Entry {
    fn text(&self) -> String {
        match self {
            Self::Row(record) => format_record(record),
            Self::Deferred(details) => details.text(),
        }
    }
}

/// Prints one entry for a single id or number, and otherwise a list. It reads one body at a time.
pub(super) async fn show(
    admin: &Admin,
    targets: Vec<Target>,
    payload: bool,
    json: bool,
) -> anyhow::Result<()> {
    let is_single = matches!(targets[..], [Target::Row(_) | Target::One(_)]);
    let (mut listing, mut is_empty) = (Listing::new(json), true);
    let mut add = |entry: Entry| {
        is_empty = false;
        match (is_single, json) {
            (true, true) => print_json(&entry),
            (true, false) => print(&entry.text()),
            (false, _) => listing.push(&entry, Entry::text),
        }
    };
    for target in targets {
        match target {
            Target::Row(record) => {
                if payload {
                    notice("the message is not deferred, so its payload is not stored");
                }
                add(Entry::Row(record))?;
            }
            Target::One(mut selection) | Target::Many(mut selection) => loop {
                let page = oldest_first(admin, &selection, None, PAGE).await?;
                let Some(last) = page.last() else { break };
                selection.skip_through(last.number);
                for message in page {
                    if let Some(details) = Details::read(admin, message, payload).await? {
                        add(Entry::Deferred(Box::new(details)))?;
                    }
                }
            },
        }
    }
    if !is_single {
        listing.end()?;
    }
    ensure!(!is_empty, NOT_FOUND);
    Ok(())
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

impl Details {
    /// Returns `None` if the message is no longer stored.
    async fn read(admin: &Admin, message: Message, payload: bool) -> anyhow::Result<Option<Self>> {
        Ok(content(admin, message.number, payload).await?.map(|content| Self {
            message,
            content_sha256: content.sha256,
            lease_until: None,
            fence: 0,
            properties: serde_json::from_slice(&content.properties)
                .unwrap_or_else(|_| hex::encode(&content.properties).into()),
            payload: payload.then(|| Payload::from(content.body)),
        }))
    }

    /// Formats one field per line, followed by the payload.
    fn text(&self) -> String {
        let (message, row) = (&self.message, &self.message.row);
        let lines = [
            ("consumer", escape(&row.consumer)),
            ("source", escape(&row.source)),
            ("id", escape_or_dash(message.name().message_id.as_deref())),
            ("number", message.number.to_string()),
            ("aggregate", escape_or_dash(message.aggregate.as_deref())),
            ("seq", or_dash(message.seq)),
            ("queue", escape(&message.queue)),
            ("status", row.status.clone()),
            ("reason", escape_or_dash(message.reason.as_deref())),
            ("attempts", row.attempts.to_string()),
            ("received", row.received_at.clone()),
            ("failing since", or_dash(message.failing_since.as_deref())),
            ("next attempt", or_dash(message.due_at.as_deref())),
            ("content sha256", self.content_sha256.clone()),
            ("last error", escape_or_dash(row.last_error.as_deref())),
            ("properties", escape(&self.properties.to_string())),
            ("size", table::bytes(message.bytes)),
        ];
        properties(&lines) + &self.payload.as_ref().map_or_else(String::new, Payload::lines)
    }
}
