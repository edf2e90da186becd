//! Classifies each change of a transaction as an event, an operator request, metadata, or something to
//! ignore.

use bytes::Bytes;

use crate::mapping::replay::Redirect;
use crate::mapping::{EventRow, Mapping, Settings, TableRoute, UnmappableRow, oversized};
use crate::marking::KeyColumns;
use crate::message::Message;
use crate::outbox::{
    Command, Decision, Described, FollowedTable, OperatorRequest, PauseRequest, Relation, RelationName,
    Relations,
};
use crate::pgoutput::{DecodeError, Decoded, Position, decode};

/// The meaning of one pgoutput message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An outbox row, a logical message or a replayed row.
    Event(EventRow),
    /// An operator's request concerning quarantine rows.
    Command(Command),
    /// An operator's change to quarantine rows that is already in the table.
    Decision(Decision),
    /// An operator's request that starts or cancels replays.
    ReplayControl,
    /// An operator's request that the relay pauses.
    Pause(PauseRequest),
    /// An invalid request, with the error text.
    BadCommand(String),
    /// A change that is only counted.
    Ignored(Ignored),
    /// The first insert into a table that is not an outbox. A relation message is not enough for a warning, because
    /// the server also describes partitions whose rows it sends as their root's.
    SkippedTable(RelationName),
    /// A relation, type or origin message that needs no action.
    Description,
    /// A relation message showing that an outbox table no longer has these columns.
    ColumnsLost(Vec<Box<str>>),
    /// A relation message for a table that is not an outbox.
    OtherTable(RelationName),
}

/// The kinds of change that are not events. [`Ignored::as_str`] is the metric label `op`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ignored {
    /// An insert into a table that is not an outbox.
    OtherTable,
    /// An outbox row that does not match `outbox.only`.
    Filtered,
    /// A request that is invalid or addressed to another slot.
    Command,
    /// A row was updated, in any table.
    Update,
    /// A row was deleted, from any table.
    Delete,
    /// Tables were truncated.
    Truncate,
    /// A logical decoding message that is not transactional or has an unknown prefix.
    Message,
    /// A message type that protocol version 1 does not define.
    Unknown(u8),
}

impl Item {
    /// Whether this is a row change, which counts in a [`Position`]'s index.
    pub(crate) fn is_row(&self) -> bool {
        match self {
            Item::Ignored(ignored) => ignored.is_row(),
            Item::Description | Item::ColumnsLost(_) | Item::OtherTable(_) => false,
            Item::Event(_)
            | Item::Command(_)
            | Item::Decision(_)
            | Item::ReplayControl
            | Item::Pause(_)
            | Item::BadCommand(_)
            | Item::SkippedTable(_) => true,
        }
    }
}

impl Ignored {
    /// Every value of [`Ignored::as_str`].
    pub const WORDS: [&str; 8] =
        ["other_table", "filtered", "command", "update", "delete", "truncate", "message", "unknown"];

    /// The label used in logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Ignored::OtherTable => "other_table",
            Ignored::Filtered => "filtered",
            Ignored::Command => "command",
            Ignored::Update => "update",
            Ignored::Delete => "delete",
            Ignored::Truncate => "truncate",
            Ignored::Message => "message",
            Ignored::Unknown(_) => "unknown",
        }
    }

    pub(crate) fn is_row(self) -> bool {
        match self {
            Ignored::OtherTable
            | Ignored::Filtered
            | Ignored::Command
            | Ignored::Update
            | Ignored::Delete => true,
            Ignored::Truncate | Ignored::Message | Ignored::Unknown(_) => false,
        }
    }
}

/// Decodes and maps the changes of a replication session, in stream order.
#[derive(Debug)]
pub struct Mapper {
    mapping: Mapping,
    relations: Relations,
}

impl Mapper {
    /// Creates a mapper that knows no relations yet.
    pub fn new(settings: Settings) -> Mapper {
        Mapper { mapping: Mapping::new(settings), relations: Relations::default() }
    }

    /// Keeps each row's trace context with its message, even if the message format does not publish it.
    pub(crate) fn keep_traceparents(&mut self) {
        self.mapping.keep_traceparents();
    }

    /// Declares that the rows of the open transaction come from a backfill.
    pub(crate) fn set_backfill(&mut self) {
        self.mapping.is_backfill = true;
    }

    /// Declares that the open transaction has a replication origin, and is read at this time.
    pub(crate) fn set_origin(&mut self, unix_us: i64) {
        self.mapping.origin_read_us = Some(unix_us);
    }

    /// Whether the last transaction came from a backfill.
    pub(crate) fn is_backfill(&self) -> bool {
        self.mapping.is_backfill
    }

    /// Forgets all relations. The server describes them again in each session.
    pub(crate) fn reset(&mut self) {
        self.relations.reset();
    }

    /// See [`crate::Relay::follow_tables`].
    pub(crate) fn follow_tables(&mut self, tables: Vec<FollowedTable>, routes: &[TableRoute]) {
        self.mapping.follow_routes(routes);
        self.relations.followed = tables;
    }

    /// Sets the commit time of the following rows, in microseconds since the Unix epoch.
    pub fn set_commit_time(&mut self, unix_us: i64) {
        self.mapping.set_commit_time(unix_us);
    }

    /// Sets the prefix of generated message ids.
    pub(crate) fn set_server_identity(&mut self, system_identifier: &str, timeline: u32) {
        self.mapping.set_server_identity(system_identifier, timeline);
    }

    /// Maps a transactional [`crate::Frame::Message`]. Returns `None` if its prefix is not the configured one.
    pub(crate) fn map_message(&self, prefix: &[u8], content: &[u8], position: Position) -> Option<EventRow> {
        self.mapping.is_event(prefix).then(|| self.mapping.map_message(content, position))
    }

    /// Sets [`EventRow::row_key`] for the rows of these tables. Other tables keep their keys.
    pub fn set_key_columns(&mut self, keys: Vec<KeyColumns>) {
        self.mapping.keys.retain(|old| keys.iter().all(|new| new.relation != old.relation));
        self.mapping.keys.extend(keys);
    }

    /// Returns the copy of a message that a replay would send to `exchange`, or to `queue` if that is the default exchange.
    pub fn redirect(
        &self,
        message: Message,
        exchange: &str,
        queue: Option<&str>,
    ) -> Result<Message, UnmappableRow> {
        self.mapping.label_replayed(Ok(message), Redirect { exchange: Some(exchange), queue })
    }

    /// Decodes and maps a [`crate::Frame::Change`]. The caller advances `position` only after a row change.
    pub fn map_change(&mut self, frame: &[u8], position: Position) -> Result<Item, DecodeError> {
        self.map(frame, None, position)
    }

    /// Like [`Self::map_change`], but the message can keep the frame instead of copying a large body.
    pub(crate) fn map_frame(&mut self, frame: &Bytes, position: Position) -> Result<Item, DecodeError> {
        self.map(frame, Some(frame), position)
    }

    fn map(&mut self, frame: &[u8], shared: Option<&Bytes>, position: Position) -> Result<Item, DecodeError> {
        Ok(match decode(frame)? {
            Decoded::Insert { relation, new } => match self.relations.by_id(relation, position.commit_lsn) {
                Some(Relation::Outbox(layout)) => {
                    if new.len() != layout.names.len() {
                        return Err(DecodeError {
                            what: "as many values as the relation has columns",
                            at: 6,
                        });
                    }
                    if !self.mapping.matches_filters(layout, &new) {
                        return Ok(Item::Ignored(Ignored::Filtered));
                    }
                    let is_copy = self.mapping.is_backfill || self.relations.is_copy(relation);
                    let mut row = self.mapping.map_row_of(shared, layout, &new, position, is_copy);
                    let cell = |name: &str| new.get(self.relations.column_index(relation, name)?).copied();
                    row.row_key = self.mapping.key_columns(layout).map(|columns| columns.key_of(cell));
                    Item::Event(row)
                }
                Some(Relation::Command(layout)) => match layout.read(&new, position) {
                    Ok(OperatorRequest::Quarantine(command)) => Item::Command(command),
                    Ok(OperatorRequest::Decision(decision)) => Item::Decision(decision),
                    Ok(OperatorRequest::Replay(replay)) => Item::Event(self.mapping.replay(replay, position)),
                    Ok(OperatorRequest::ReplayControl) => Item::ReplayControl,
                    Ok(OperatorRequest::Pause(request)) => Item::Pause(request),
                    Err(why) => Item::BadCommand(why),
                },
                Some(Relation::Other) => self
                    .relations
                    .take_name(relation)
                    .map_or(Item::Ignored(Ignored::OtherTable), Item::SkippedTable),
                None => return Err(DecodeError { what: "the OID of a known relation", at: 1 }),
            },
            Decoded::Update { .. } => Item::Ignored(Ignored::Update),
            Decoded::Delete { .. } => Item::Ignored(Ignored::Delete),
            Decoded::Truncate { .. } => Item::Ignored(Ignored::Truncate),
            Decoded::OmittedMessage { transactional: true, prefix, content }
                if self.mapping.is_event(prefix) =>
            {
                Item::Event(oversized::logical_message(content).into())
            }
            Decoded::Message { .. } | Decoded::OmittedMessage { .. } => Item::Ignored(Ignored::Message),
            Decoded::Unknown(letter) => Item::Ignored(Ignored::Unknown(letter)),
            Decoded::Relation(message) => {
                let Settings { tables, columns, extras, command, .. } = &self.mapping.settings;
                match self.relations.describe(&message, tables, columns, extras, command.as_ref()) {
                    Described::Known => Item::Description,
                    Described::ColumnsLost(lost) => Item::ColumnsLost(lost),
                    Described::Other(name) => Item::OtherTable(name),
                }
            }
            Decoded::Type { id, schema, name } => {
                self.relations.add_type(id, schema, name);
                Item::Description
            }
            Decoded::Origin { .. } => Item::Description,
            Decoded::Begin { .. } | Decoded::Commit { .. } => {
                return Err(DecodeError { what: "change inside a transaction", at: 0 });
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pgoutput::Lsn;

    const POSITION: Position = Position { commit_lsn: Lsn(1), index: 0 };
    const INSERT: &[u8] = b"I\0\0\0\x07N\0\x01n";

    #[test]
    fn a_row_needs_a_relation_message_from_the_same_session() {
        let unknown = DecodeError { what: "the OID of a known relation", at: 1 };
        let mut mapper = Mapper::new(Settings::default());
        assert_eq!(mapper.map_change(INSERT, POSITION), Err(unknown));
        let relation = b"R\0\0\0\x07public\0other\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";
        let other = RelationName::new("public", "other");
        assert_eq!(mapper.map_change(relation, POSITION), Ok(Item::OtherTable(other.clone())));
        assert_eq!(mapper.map_change(INSERT, POSITION), Ok(Item::SkippedTable(other)));
        mapper.reset();
        assert_eq!(mapper.map_change(INSERT, POSITION), Err(unknown));
    }

    const RENAMED: &[u8] = b"R\0\0\0\x07public\0renamed\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";

    #[test]
    fn another_table_is_reported_at_its_first_row_only() {
        let mut mapper = Mapper::new(Settings::default());
        let [_, first, second] = [RENAMED, INSERT, INSERT].map(|frame| mapper.map_change(frame, POSITION));
        assert_eq!(first, Ok(Item::SkippedTable(RelationName::new("public", "renamed"))));
        assert_eq!(second, Ok(Item::Ignored(Ignored::OtherTable)));
    }

    #[test]
    fn a_followed_table_is_an_outbox_under_any_name_until_its_end_position() {
        let mut mapper =
            Mapper::new(Settings { exchange: "{table}".parse().unwrap(), ..Settings::default() });
        let name = RelationName::new("public", "events");
        mapper.follow_tables(vec![FollowedTable { oid: 7, name, until: Some(Lsn(2)) }], &[]);
        mapper.reset();
        assert_eq!(mapper.map_change(RENAMED, POSITION), Ok(Item::Description));
        // The row lacks the required columns, so it is an unmappable event.
        let Ok(Item::Event(EventRow { result: Err(row), .. })) = mapper.map_change(INSERT, POSITION) else {
            panic!("the row was skipped")
        };
        assert_eq!(row.message.exchange.as_deref(), Some("events"));
        let later = Position { commit_lsn: Lsn(2), index: 0 };
        assert!(matches!(mapper.map_change(INSERT, later), Ok(Item::SkippedTable(_))));
    }

    #[test]
    fn tables_match_by_exact_schema_and_name() {
        let check = |schema: &str, name: &str| {
            let mut mapper = Mapper::new(Settings::default());
            let columns = b"d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";
            let relation = [format!("R\0\0\0\x07{schema}\0{name}\0").as_bytes(), columns].concat();
            let other = RelationName::new(schema, name);
            assert_eq!(mapper.map_change(&relation, POSITION), Ok(Item::OtherTable(other.clone())));
            assert_eq!(mapper.map_change(INSERT, POSITION), Ok(Item::SkippedTable(other)), "{schema}.{name}");
        };
        check("public", "outbox");
        check("postrider", "outbox2");
        check("postrider", "Outbox");
        check("", "outbox");
        check("public", "command");
    }

    #[test]
    fn a_row_with_the_wrong_column_count_is_an_error() {
        let mut mapper = Mapper::new(Settings::default());
        let relation = b"R\0\0\0\x07postrider\0outbox\0d\0\x02\
            \x01id\0\0\0\0\x17\xff\xff\xff\xff\0payload\0\0\0\0\x72\xff\xff\xff\xff";
        assert_eq!(mapper.map_change(relation, POSITION), Ok(Item::Description));
        let what = "as many values as the relation has columns";
        assert_eq!(mapper.map_change(INSERT, POSITION), Err(DecodeError { what, at: 6 }));
    }

    #[test]
    fn a_renamed_column_is_reported_once() {
        let relation = |second: &[u8]| {
            let head = b"R\0\0\0\x07postrider\0outbox\0d\0\x02\x01id\0\0\0\0\x17\xff\xff\xff\xff\0";
            [head, second, b"\0\0\0\0\x19\xff\xff\xff\xff"].concat()
        };
        let mut mapper = Mapper::new(Settings::default());
        let mut check = |second: &[u8], expected| {
            assert_eq!(mapper.map_change(&relation(second), POSITION), Ok(expected));
        };
        check(b"routing_key", Item::Description);
        check(b"rkk", Item::ColumnsLost(vec!["routing_key".into()]));
        check(b"rkk", Item::Description);
    }

    #[test]
    fn only_rows_count_in_the_index() {
        let mut mapper = Mapper::new(Settings::default());
        let mut check = |frame: &[u8], ignored: Ignored, is_row: bool| {
            let change = mapper.map_change(frame, POSITION).unwrap();
            assert_eq!(change, Item::Ignored(ignored));
            assert_eq!(change.is_row(), is_row, "{change:?}");
            assert!(Ignored::WORDS.contains(&ignored.as_str()));
        };
        check(b"U\0\0\0\x07N\0\0", Ignored::Update, true);
        check(b"D\0\0\0\x07K\0\0", Ignored::Delete, true);
        check(b"T\0\0\0\0\0", Ignored::Truncate, false);
        check(b"M\0\0\0\0\0\0\0\0\0\0\0\0\0\0", Ignored::Message, false);
        check(b"A123", Ignored::Unknown(b'A'), false);
    }
}
