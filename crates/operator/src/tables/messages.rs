//! Describes the messages that recent rows would become.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use postrider_config::{Config, build};
use postrider_lookup::events::OutboxRow;
use postrider_lookup::events::mapper::RowMapper;
use postrider_postgres::Admin;
use postrider_relay::{AggregateKey, EventRow, HeaderValue, Message, Position, Reason, UnmappableRow};
use postrider_terminal::notice;
use postrider_terminal::payload::Payload;
use postrider_terminal::table::{escape, properties};
use serde::Serialize;

use super::reply_to;
use super::sample::{Rows, TableSample};

/// One message, or the reason why there is none. Also one element of the `--json` output.
#[derive(Default, Serialize)]
pub(crate) struct Entry {
    pub(crate) table: String,
    /// `publish`, `quarantine` or `ignore`.
    pub(crate) action: &'static str,
    pub(crate) reason: Option<&'static str>,
    pub(crate) detail: Option<String>,
    pub(crate) aggregate: Option<String>,
    /// The destination and the AMQP properties that are set.
    pub(crate) properties: BTreeMap<&'static str, String>,
    pub(crate) headers: BTreeMap<String, HeaderValue>,
    pub(crate) body_bytes: Option<usize>,
    #[serde(flatten)]
    pub(crate) payload: Option<Payload>,
}

/// The exchange and the routing key of each message that the rows are mapped to.
pub(crate) async fn destinations(
    admin: &Admin,
    config: &Config,
    table: &TableSample,
    rows: Rows<'_>,
) -> anyhow::Result<Vec<(String, String)>> {
    let mut destinations = Vec::new();
    let note = |mut entry: Entry| {
        destinations.extend(entry.properties.remove("exchange").zip(entry.properties.remove("routing_key")));
        Ok(())
    };
    map_rows(admin, config, table, rows, false, note).await?;
    Ok(destinations)
}

/// Passes the entries of the selected rows to `visit`, and returns the number of rows.
pub(crate) async fn map_rows(
    admin: &Admin,
    config: &Config,
    table: &TableSample,
    rows: Rows<'_>,
    with_payload: bool,
    mut visit: impl FnMut(Entry) -> anyhow::Result<()>,
) -> anyhow::Result<u32> {
    let mut mapper = RowMapper::new(build::mapping(config));
    let now_us = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros().try_into()?;
    let (mut index, mut result) = (0, Ok(()));
    let map = |row: &OutboxRow| {
        index += 1;
        if result.is_ok() {
            let event = mapper.map(row, Position { index, ..Position::default() }, now_us);
            result = event.and_then(|event| describe(event, with_payload, &mut visit));
        }
    };
    table.visit(admin, rows, build::row_bytes_max(config), map).await?;
    result.map(|()| index)
}

/// Passes an entry for each message of a row to `visit`. `row` is `None` if the relay would ignore it.
fn describe(
    row: Option<EventRow>,
    with_payload: bool,
    mut visit: impl FnMut(Entry) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let Some(row) = row else {
        let detail = Some("the row does not match outbox.only".to_owned());
        return visit(Entry { action: "ignore", detail, ..Entry::default() });
    };
    let (aggregate, further, first) = match row.result {
        Ok(event) => (Some(event.aggregate), event.further, Ok(event.message)),
        Err(mut row) => (row.aggregate.take(), std::mem::take(&mut row.further), Err(row)),
    };
    if let Some(event_type) = row.unlisted_type {
        notice(&format!("message.type_names has no entry for {event_type:?}"));
    }
    let aggregate = aggregate.as_ref().map(AggregateKey::parts).map(|(kind, id)| format!("{kind}/{id}"));
    let due = row.due_us.map(|us| postrider_relay::rfc3339_us(us).unwrap_or_else(|| "infinity".to_owned()));
    for result in std::iter::once(first).chain(further.into_iter().rev()) {
        let entry = result.map_or_else(Entry::unmappable, |message| Entry::message(&message, with_payload));
        let detail = entry.detail.or_else(|| Some(format!("scheduled for {}", due.as_ref()?)));
        visit(Entry { aggregate: aggregate.clone(), detail, ..entry })?;
    }
    Ok(())
}

impl Entry {
    fn message(message: &Message, with_payload: bool) -> Entry {
        let if_set = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let properties = [
            ("exchange", Some(message.exchange.to_string())),
            ("routing_key", Some(message.routing_key().to_owned())),
            ("message_id", if_set(message.message_id())),
            ("type", if_set(message.event_type())),
            ("content_type", if_set(message.content_type())),
            ("content_encoding", message.content_encoding().map(str::to_owned)),
            ("correlation_id", message.correlation_id().map(str::to_owned)),
            ("reply_to", message.reply_to().map(str::to_owned)),
            ("timestamp", message.timestamp_s.map(|seconds| seconds.to_string())),
            ("priority", message.priority.map(|priority| priority.to_string())),
            ("expiration", message.expiration_ms.map(|ms| ms.to_string())),
        ];
        let is_refused = message.reply_to() == Some(reply_to::DIRECT);
        Entry {
            action: if is_refused { "quarantine" } else { "publish" },
            reason: is_refused.then_some(Reason::ChannelClosed.as_str()),
            detail: is_refused.then(|| format!("reply_to is {}: {}", reply_to::DIRECT, reply_to::WHY)),
            properties: properties.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
            headers: message.headers().map(|(name, value)| (name.to_owned(), value.owned())).collect(),
            body_bytes: Some(message.body().len()),
            payload: with_payload.then(|| Some(message.body().to_vec()).into()),
            ..Entry::default()
        }
    }

    fn unmappable(row: UnmappableRow) -> Entry {
        Entry {
            action: "quarantine",
            reason: Some(row.reason.as_str()),
            detail: Some(row.detail),
            properties: row.message.message_id.map(|id| ("message_id", id.into())).into_iter().collect(),
            ..Entry::default()
        }
    }

    pub(crate) fn text(&self) -> String {
        let summary = [
            ("table", Some(&*self.table)),
            ("action", Some(self.action)),
            ("reason", self.reason),
            ("detail", self.detail.as_deref()),
            ("aggregate", self.aggregate.as_deref()),
        ];
        let mut lines: Vec<_> =
            summary.into_iter().filter_map(|(name, value)| Some((name, escape(value?)))).collect();
        lines.extend(self.properties.iter().map(|(name, value)| (*name, escape(value))));
        for (name, value) in &self.headers {
            lines.push(("header", escape(&format!("{name}: {}", serde_json::json!(value)))));
        }
        lines.extend(self.body_bytes.map(|bytes| ("body", format!("{bytes} bytes"))));
        properties(&lines) + &self.payload.as_ref().map_or_default(Payload::lines)
    }
}
