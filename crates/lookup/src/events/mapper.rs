//! Maps outbox rows to messages, as the relay does.

use postrider_relay::{
    EventRow, Frame, Item, KeyColumns, Mapper, MappingSettings, Message, Position, UnmappableRow,
};

use super::OutboxRow;

/// Maps outbox rows as the relay does.
pub struct RowMapper(Mapper);

impl RowMapper {
    pub fn new(settings: MappingSettings) -> Self {
        Self(Mapper::new(settings))
    }

    /// Makes [`Self::map`] return the keys of these tables' rows.
    pub fn set_key_columns(&mut self, keys: Vec<KeyColumns>) {
        self.0.set_key_columns(keys);
    }

    /// See [`Mapper::redirect`].
    pub fn redirect(
        &self,
        message: Message,
        exchange: &str,
        queue: Option<&str>,
    ) -> Result<Message, UnmappableRow> {
        self.0.redirect(message, exchange, queue)
    }

    /// Returns the row's event, or `None` if the relay would ignore the row.
    pub fn map(
        &mut self,
        row: &OutboxRow,
        position: Position,
        committed_us: i64,
    ) -> anyhow::Result<Option<EventRow>> {
        self.0.set_commit_time(committed_us);
        // The frames describe the table and then insert the row, so the last change is the event.
        let mut item = Item::Description;
        for frame in &row.frames {
            if let Frame::Change(bytes) = frame {
                item = self.0.map_change(bytes, position)?;
            }
        }
        Ok(if let Item::Event(event) = item { Some(event) } else { None })
    }
}

/// The messages of an event in sending order.
pub fn messages_of(event: &EventRow) -> impl Iterator<Item = Result<&Message, &UnmappableRow>> {
    let (first, further) = match &event.result {
        Ok(mapped) => (Ok(&mapped.message), &mapped.further),
        Err(refused) => (Err(refused), &refused.further),
    };
    std::iter::once(first).chain(further.iter().rev().map(Result::as_ref))
}

/// The exchange and the routing key of a message, as far as its row gives them.
pub fn route_of<'a>(message: Result<&'a Message, &'a UnmappableRow>) -> (Option<&'a str>, Option<&'a str>) {
    match message {
        Ok(message) => (Some(&message.exchange), Some(message.routing_key())),
        Err(UnmappableRow { message, .. }) => (message.exchange.as_deref(), message.routing_key.as_deref()),
    }
}
