//! Lists the messages that the selected events have become, or would become.

use postrider_config::{Config, build};
use postrider_lookup::events::mapper::RowMapper;
use postrider_lookup::events::{EventFilter, OutboxRow, last_rows, searchable_outboxes};
use postrider_postgres::{Admin, RelayTarget};
use postrider_relay::{AggregateKey, HeaderValue, Mapped, MappingSettings, Message, Position, UnmappableRow};

use super::queries::messages::{ErasedMessage, stored_messages};

const SEQ: &str = "aggregate_seq";

/// Reads the outbox and the quarantine, so it must run before the erasure. An event that is in both is listed twice.
pub(super) async fn read(
    admin: &Admin,
    config: &Config,
    target: &RelayTarget,
    filter: &EventFilter,
) -> anyhow::Result<Vec<ErasedMessage>> {
    let outboxes = searchable_outboxes(admin, target, &target.mapping, filter).await?;
    // A row that no longer matches `outbox.only` may have matched when it was inserted.
    let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) });
    let has_stable_ids = !target.message_ids.iter().any(|template| template.uses("position"));
    let of_row = |row: OutboxRow, _: &_| {
        let Some(event) = mapper.map(&row, Position::default(), row.time_us.unwrap_or_default())? else {
            return Ok(Vec::new());
        };
        let (aggregate, first, further) = match event.result {
            Ok(Mapped { aggregate, message, further, .. }) => (Some(aggregate), Ok(message), further),
            Err(mut refused) => {
                let further = std::mem::take(&mut refused.further);
                (refused.aggregate.clone(), Err(refused), further)
            }
        };
        let describe = |result| {
            let mut message = describe(&result, aggregate.clone(), row.time_us);
            message.id.take_if(|_| row.id.is_none() || !has_stable_ids);
            message
        };
        anyhow::Ok(further.into_iter().chain([first]).map(describe).collect())
    };
    let rows =
        last_rows(admin, &outboxes, &target.mapping, filter, u32::MAX, |_| "null".to_owned(), of_row).await?;
    let mut messages = stored_messages(admin, target.slot(), filter).await?;
    for row in rows {
        messages.append(&mut row?);
    }
    Ok(messages)
}

fn describe(
    result: &Result<Message, UnmappableRow>,
    aggregate: Option<AggregateKey>,
    time_us: Option<i64>,
) -> ErasedMessage {
    let (id, route, seq) = match result {
        Ok(message) => (
            Some(message.message_id()),
            Some((&*message.exchange, message.routing_key())),
            message.headers().find(|(name, _)| *name == SEQ).map(|(_, value)| value.owned()),
        ),
        Err(UnmappableRow { message, .. }) => (
            message.message_id.as_deref(),
            message.exchange.as_deref().zip(message.routing_key.as_deref()),
            message.headers.iter().find(|(name, _)| &**name == SEQ).map(|(_, value)| value.clone()),
        ),
    };
    ErasedMessage {
        id: id.map(str::to_owned),
        route: route.map(|(exchange, key)| (exchange.to_owned(), key.to_owned())),
        aggregate,
        seq: if let Some(HeaderValue::Long(seq)) = seq { Some(seq) } else { None },
        time_us,
    }
}
