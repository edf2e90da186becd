//! The mapper's public result, which has no place for a due time or the id of a replay.

use crate::mapping::{EventRow, Item};
use crate::{Command, DecodeError, Ignored, Mapped, Mapper, Position, RelationName, UnmappableRow};

/// The meaning of one pgoutput message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// An event, ready to publish.
    Event(Mapped),
    /// An event that cannot be mapped to a message. It must be quarantined.
    Refused(UnmappableRow),
    /// An operator's request concerning quarantine rows.
    Command(Command),
    /// An operator's request to publish an event again.
    Replay {
        /// The slot whose relay should publish it.
        slot: String,
        /// A [`Change::Event`] or a [`Change::Refused`].
        event: Box<Change>,
    },
    /// An invalid request, with the error text.
    BadCommand(String),
    /// A change that is only counted.
    Ignored(Ignored),
    /// A relation, type or origin message that needs no action.
    Description,
    /// A relation message showing that an outbox table no longer has these columns.
    ColumnsLost(Vec<Box<str>>),
    /// A relation message for a table that is not an outbox.
    OtherTable(RelationName),
}

impl Change {
    /// Whether this is a row change, which counts in a [`Position`]'s index.
    pub fn is_row(&self) -> bool {
        match self {
            Change::Event(_)
            | Change::Refused(_)
            | Change::Command(_)
            | Change::Replay { .. }
            | Change::BadCommand(_) => true,
            Change::Ignored(ignored) => ignored.is_row(),
            Change::Description | Change::ColumnsLost(_) | Change::OtherTable(_) => false,
        }
    }
}

impl From<Item> for Change {
    fn from(item: Item) -> Self {
        match item {
            Item::Event(EventRow { result, replay, .. }) => {
                let event = result.map_or_else(Change::Refused, Change::Event);
                match replay {
                    Some(replay) => Change::Replay { slot: replay.slot, event: Box::new(event) },
                    None => event,
                }
            }
            Item::Command(command) => Change::Command(command),
            Item::Decision(decision) => Change::Command(decision.command),
            Item::ReplayControl => Change::Ignored(Ignored::Command),
            Item::BadCommand(why) => Change::BadCommand(why),
            Item::Ignored(ignored) => Change::Ignored(ignored),
            Item::SkippedTable(_) => Change::Ignored(Ignored::OtherTable),
            Item::Description => Change::Description,
            Item::ColumnsLost(columns) => Change::ColumnsLost(columns),
            Item::OtherTable(name) => Change::OtherTable(name),
        }
    }
}

impl Mapper {
    /// Decodes and maps a [`crate::Frame::Change`]. The caller advances `position` only if [`Change::is_row`].
    pub fn read(&mut self, frame: &[u8], position: Position) -> Result<Change, DecodeError> {
        self.map_change(frame, position).map(|item| self.change(item))
    }

    /// Maps a transactional [`crate::Frame::Message`]. Returns `None` if its prefix is not the configured one.
    pub fn read_message(&self, prefix: &[u8], content: &[u8], position: Position) -> Option<Change> {
        self.map_message(prefix, content, position).map(|row| self.change(Item::Event(row)))
    }

    /// Returns the type of the last event if `message.type_names` is set but does not list it.
    pub fn take_unlisted_type(&mut self) -> Option<Box<str>> {
        self.mapping.properties.unlisted_type.take()
    }

    /// Converts an item, and keeps its warning for [`Self::take_unlisted_type`].
    fn change(&self, mut item: Item) -> Change {
        if let Item::Event(row) = &mut item {
            self.mapping.properties.unlisted_type.replace(row.unlisted_type.take());
        }
        item.into()
    }
}
