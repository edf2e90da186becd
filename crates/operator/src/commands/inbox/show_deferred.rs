//! `postrider inbox show` for deferred messages.

use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::Admin;
use postrider_terminal::payload::Payload;
use postrider_terminal::table::{self, escape, escape_or_dash, or_dash, properties};
use postrider_terminal::{JsonArray, print, print_json};
use serde::Serialize;
use serde_json::Value;

use super::deferred::NOT_FOUND;
use crate::inboxes::deferred::{Message, PAGE, Selection, content, oldest_first};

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

pub(super) async fn one(
    admin: &Admin,
    selection: &Selection,
    payload: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let Some(message) = oldest_first(admin, selection, None, 1).await?.pop() else { bail!(NOT_FOUND) };
    let Some(details) = Details::read(admin, message, payload).await? else { bail!(NOT_FOUND) };
    if json {
        return print_json(&details).map(|()| ExitCode::SUCCESS);
    }
    print(&details.text())?;
    Ok(ExitCode::SUCCESS)
}

/// Holds one body in memory at a time.
pub(super) async fn many(
    admin: &Admin,
    mut selection: Selection,
    payload: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let mut array = json.then(JsonArray::default);
    let mut is_first = true;
    loop {
        let page = oldest_first(admin, &selection, None, PAGE).await?;
        let Some(last) = page.last() else { break };
        selection.skip_through(last.number);
        for message in page {
            let Some(details) = Details::read(admin, message, payload).await? else { continue };
            match &mut array {
                Some(array) => array.print(&[details])?,
                None => print(&format!("{}{}", if is_first { "" } else { "\n" }, details.text()))?,
            }
            is_first = false;
        }
    }
    array.map_or(Ok(()), JsonArray::end)?;
    if is_first {
        bail!(NOT_FOUND);
    }
    Ok(ExitCode::SUCCESS)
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
