//! `postrider quarantine show`: prints all stored details of quarantined events.

use std::process::ExitCode;

use postrider_postgres::quarantine::view;
use postrider_postgres::{Admin, MessageRest, ParkedEvent, ParkedMessage};
use postrider_terminal::payload::Payload;
use postrider_terminal::table::{self, escape, escape_or_dash, or_dash};
use postrider_terminal::{JsonArray, print};
use serde::Serialize;

use super::Pages;
use super::arguments::ListArgs;
use crate::decisions::aggregate;

/// One element of the `--json` output, which extends that of `quarantine list`.
#[derive(Serialize)]
struct EventJson<'a> {
    #[serde(flatten)]
    event: &'a ParkedEvent,
    #[serde(flatten)]
    rest: &'a MessageRest,
    /// Only with `--payload`.
    #[serde(flatten)]
    payload: Option<Payload>,
}

/// Fetches and prints one event at a time, because payloads may be large.
pub(super) async fn show(
    admin: &Admin,
    slot: &str,
    args: &ListArgs,
    payload: bool,
) -> anyhow::Result<ExitCode> {
    let mut pages = Pages::new(admin, slot, args);
    let mut array = args.output.json.then(JsonArray::default);
    let mut found = 0;
    while let Some(positions) = pages.next().await? {
        for position in positions {
            // The row may have been deleted since its position was read.
            let Some(message) = view::parked_message(admin, slot, position, payload).await? else {
                continue;
            };
            let ParkedMessage { event, rest, body } = message;
            let payload = payload.then(|| Payload::from(body));
            if let Some(array) = &mut array {
                array.print(&[EventJson { event: &event, rest: &rest, payload }])?;
            } else {
                let gap = if found == 0 { "" } else { "\n" };
                print(&(gap.to_owned() + &format_event(&event, &rest, payload.as_ref())))?;
            }
            found += 1;
        }
    }
    pages.end(array, found)
}

/// Formats one property per line, followed by the payload.
fn format_event(event: &ParkedEvent, rest: &MessageRest, payload: Option<&Payload>) -> String {
    let by = event.changed_by.as_deref().map_or_else(String::new, |who| format!(" by {}", escape(who)));
    let request = rest.command_id.map_or_else(String::new, |id| format!(" (request {id})"));
    let bytes = event.bytes.map_or_else(|| "none".to_owned(), table::bytes);
    let lines = [
        ("position", event.position.to_string()),
        ("state", format!("{} since {}{by}{request}", event.state, event.changed_at)),
        ("reason", format!("{}: {}", event.reason, escape(&event.detail))),
        ("attempts", event.attempts.to_string()),
        ("scope", event.scope.clone()),
        ("aggregate", aggregate(event)),
        ("committed", event.committed_at.clone()),
        ("parked", event.parked_at.clone()),
        ("exchange", or_dash(event.exchange.as_ref().map(|name| format!("{name:?}")))),
        ("routing key", escape_or_dash(event.routing_key.as_deref())),
        ("id", escape_or_dash(event.message_id.as_deref())),
        ("type", escape_or_dash(event.event_type.as_deref())),
        ("correlation", escape_or_dash(rest.correlation_id.as_deref())),
        ("content type", escape_or_dash(rest.content_type.as_deref())),
        ("timestamp", or_dash(rest.timestamp_s)),
        ("headers", escape(rest.headers.get())),
        ("outbox row", or_dash(rest.outbox_row.as_ref().map(|row| escape(row.get())))),
        ("more messages", or_dash(rest.further.as_ref().map(|further| escape(further.get())))),
        ("payload", bytes),
    ];
    let page =
        lines.iter().fold(String::new(), |page, (name, value)| page + &format!("{name:<13} {value}\n"));
    page + &payload.map_or_else(String::new, Payload::lines)
}
