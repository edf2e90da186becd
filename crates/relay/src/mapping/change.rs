//! Classifies each change of a transaction as an event, an operator request, metadata, or something to
//! ignore.

use crate::mapping::{Mapped, Mapping, Settings, UnmappableRow};
use crate::outbox::{Command, Described, FollowedTable, OperatorRequest, Relation, RelationName, Relations};
use crate::pgoutput::{DecodeError, Decoded, Position, decode};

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

    fn is_row(self) -> bool {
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

/// What is known about a change beyond the [`Change`], whose variants are fixed by released versions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Origin {
    /// The replay that an event belongs to, if its command has registered one.
    pub(crate) replay: Option<i64>,
    /// The event is replayed to another exchange.
    pub(crate) is_redirected: bool,
    /// The change is a request that starts or cancels replays.
    pub(crate) controls_replays: bool,
}

/// Decodes and maps the changes of a replication session, in stream order.
#[derive(Debug)]
pub struct Mapper {
    mapping: Mapping,
    relations: Relations,
    skipped_table: Option<RelationName>,
    origin: Origin,
}

impl Mapper {
    /// Creates a mapper that knows no relations yet.
    pub fn new(settings: Settings) -> Mapper {
        Mapper {
            mapping: Mapping::new(settings),
            relations: Relations::default(),
            skipped_table: None,
            origin: Origin::default(),
        }
    }

    /// Maps rows that are due later like any other, instead of refusing them. The caller must then ask
    /// [`Self::take_due_us`] about each event.
    #[doc(hidden)]
    pub fn accept_scheduled_rows(&mut self) {
        self.mapping.schedules = true;
    }

    /// Keeps each row's trace context with its message, even if the message format does not publish it.
    pub(crate) fn keep_traceparents(&mut self) {
        self.mapping.keep_traceparents();
    }

    /// If the last event is scheduled, returns its due time in microseconds since the Unix epoch.
    #[doc(hidden)]
    pub fn take_due_us(&mut self) -> Option<i64> {
        self.mapping.last_due_us.take()
    }

    /// Returns where the last change came from.
    pub(crate) fn take_origin(&mut self) -> Origin {
        std::mem::take(&mut self.origin)
    }

    /// Declares that the rows of the open transaction come from a backfill.
    pub(crate) fn set_backfill(&mut self) {
        self.mapping.is_backfill = true;
    }

    /// Whether the last transaction came from a backfill.
    pub(crate) fn is_backfill(&self) -> bool {
        self.mapping.is_backfill
    }

    /// Forgets all relations. The server describes them again in each session.
    pub fn reset(&mut self) {
        self.relations.reset();
    }

    /// See [`crate::Relay::follow_tables`].
    pub(crate) fn follow_tables(&mut self, tables: Vec<FollowedTable>) {
        self.relations.followed = tables;
    }

    /// After the first ignored insert into a table that is not an outbox, returns that table. A relation message
    /// is not enough for a warning: the server also describes partitions whose rows it sends as their root's.
    pub(crate) fn take_skipped_table(&mut self) -> Option<RelationName> {
        self.skipped_table.take()
    }

    /// Returns the type of the last event if `message.type_names` is set but does not list it.
    pub fn take_unlisted_type(&mut self) -> Option<Box<str>> {
        self.mapping.take_unlisted_type()
    }

    /// Sets the commit time of the following rows, in microseconds since the Unix epoch.
    pub fn set_commit_time(&mut self, unix_us: i64) {
        self.mapping.set_commit_time(unix_us);
    }

    /// Sets the prefix of generated message ids.
    pub fn set_server_identity(&mut self, system_identifier: &str, timeline: u32) {
        self.mapping.set_server_identity(system_identifier, timeline);
    }

    /// Maps a transactional [`crate::Frame::Message`]. Returns `None` if its prefix is not the configured
    /// one.
    pub fn read_message(&self, prefix: &[u8], content: &[u8], position: Position) -> Option<Change> {
        self.mapping.is_event(prefix).then(|| event(self.mapping.map_message(content, position)))
    }

    /// Decodes and maps a [`crate::Frame::Change`]. The caller advances `position` only if
    /// [`Change::is_row`].
    pub fn read(&mut self, frame: &[u8], position: Position) -> Result<Change, DecodeError> {
        Ok(match decode(frame)? {
            Decoded::Insert { relation, new } => match self.relations.by_id(relation, position.commit_lsn) {
                Some(Relation::Outbox(layout)) => {
                    if new.len() != layout.width {
                        return Err(DecodeError {
                            what: "as many values as the relation has columns",
                            at: 6,
                        });
                    }
                    if !self.mapping.matches_filters(layout, &new) {
                        return Ok(Change::Ignored(Ignored::Filtered));
                    }
                    let is_copy = self.mapping.is_backfill || self.relations.is_copy(relation);
                    event(self.mapping.map_row(layout, &new, position, is_copy))
                }
                Some(Relation::Command(layout)) => match layout.read(&new, position) {
                    Ok(OperatorRequest::Quarantine(command)) => Change::Command(command),
                    Ok(OperatorRequest::Replay(replay)) => {
                        let event = Box::new(event(self.mapping.replay(&replay, position)));
                        (self.origin.replay, self.origin.is_redirected) =
                            (replay.id, replay.exchange.is_some());
                        Change::Replay { slot: replay.slot, event }
                    }
                    Ok(OperatorRequest::ReplayControl) => {
                        self.origin.controls_replays = true;
                        Change::Ignored(Ignored::Command)
                    }
                    Err(why) => Change::BadCommand(why),
                },
                Some(Relation::Other) => {
                    self.skipped_table = self.relations.take_name(relation);
                    Change::Ignored(Ignored::OtherTable)
                }
                None => return Err(DecodeError { what: "the OID of a known relation", at: 1 }),
            },
            Decoded::Update { .. } => Change::Ignored(Ignored::Update),
            Decoded::Delete { .. } => Change::Ignored(Ignored::Delete),
            Decoded::Truncate { .. } => Change::Ignored(Ignored::Truncate),
            Decoded::Message { .. } => Change::Ignored(Ignored::Message),
            Decoded::Unknown(letter) => Change::Ignored(Ignored::Unknown(letter)),
            Decoded::Relation(message) => {
                let Settings { tables, columns, extras, command, .. } = &self.mapping.settings;
                match self.relations.describe(&message, tables, columns, extras, command.as_ref()) {
                    Described::Known => Change::Description,
                    Described::ColumnsLost(lost) => Change::ColumnsLost(lost),
                    Described::Other(name) => Change::OtherTable(name),
                }
            }
            Decoded::Type { id, schema, name } => {
                self.relations.add_type(id, schema, name);
                Change::Description
            }
            Decoded::Origin { .. } => Change::Description,
            Decoded::Begin { .. } | Decoded::Commit { .. } => {
                return Err(DecodeError { what: "change inside a transaction", at: 0 });
            }
        })
    }
}

fn event(mapped: Result<Mapped, UnmappableRow>) -> Change {
    match mapped {
        Ok(mapped) => Change::Event(mapped),
        Err(refused) => Change::Refused(refused),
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
        assert_eq!(mapper.read(INSERT, POSITION), Err(unknown));
        let relation = b"R\0\0\0\x07public\0other\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";
        let other = RelationName::new("public", "other");
        assert_eq!(mapper.read(relation, POSITION), Ok(Change::OtherTable(other)));
        assert_eq!(mapper.read(INSERT, POSITION), Ok(Change::Ignored(Ignored::OtherTable)));
        mapper.reset();
        assert_eq!(mapper.read(INSERT, POSITION), Err(unknown));
    }

    const RENAMED: &[u8] = b"R\0\0\0\x07public\0renamed\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";

    #[test]
    fn another_table_is_reported_at_its_first_row_only() {
        let mut mapper = Mapper::new(Settings::default());
        let skipped = [RENAMED, INSERT, INSERT].map(|frame| {
            mapper.read(frame, POSITION).unwrap();
            mapper.take_skipped_table()
        });
        assert_eq!(skipped, [None, Some(RelationName::new("public", "renamed")), None]);
    }

    #[test]
    fn a_followed_table_is_an_outbox_under_any_name_until_its_end_position() {
        let mut mapper =
            Mapper::new(Settings { exchange: "{table}".parse().unwrap(), ..Settings::default() });
        let name = RelationName::new("public", "events");
        mapper.follow_tables(vec![FollowedTable { oid: 7, name, until: Some(Lsn(2)) }]);
        mapper.reset();
        assert_eq!(mapper.read(RENAMED, POSITION), Ok(Change::Description));
        // The row lacks the required columns, so it is an unmappable event.
        let Ok(Change::Refused(row)) = mapper.read(INSERT, POSITION) else { panic!("the row was skipped") };
        assert_eq!(row.draft.exchange.as_deref(), Some("events"));
        let later = Position { commit_lsn: Lsn(2), index: 0 };
        assert_eq!(mapper.read(INSERT, later), Ok(Change::Ignored(Ignored::OtherTable)));
    }

    #[test]
    fn tables_match_by_exact_schema_and_name() {
        let check = |schema: &str, name: &str, expected: Ignored| {
            let mut mapper = Mapper::new(Settings::default());
            let columns = b"d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";
            let relation = [format!("R\0\0\0\x07{schema}\0{name}\0").as_bytes(), columns].concat();
            let other = RelationName::new(schema, name);
            assert_eq!(mapper.read(&relation, POSITION), Ok(Change::OtherTable(other)));
            assert_eq!(mapper.read(INSERT, POSITION), Ok(Change::Ignored(expected)), "{schema}.{name}");
        };
        check("public", "outbox", Ignored::OtherTable);
        check("postrider", "outbox2", Ignored::OtherTable);
        check("postrider", "Outbox", Ignored::OtherTable);
        check("", "outbox", Ignored::OtherTable);
        check("public", "command", Ignored::OtherTable);
    }

    #[test]
    fn a_row_with_the_wrong_column_count_is_an_error() {
        let mut mapper = Mapper::new(Settings::default());
        let relation = b"R\0\0\0\x07postrider\0outbox\0d\0\x02\
            \x01id\0\0\0\0\x17\xff\xff\xff\xff\0payload\0\0\0\0\x72\xff\xff\xff\xff";
        assert_eq!(mapper.read(relation, POSITION), Ok(Change::Description));
        let what = "as many values as the relation has columns";
        assert_eq!(mapper.read(INSERT, POSITION), Err(DecodeError { what, at: 6 }));
    }

    #[test]
    fn a_renamed_column_is_reported_once() {
        let relation = |second: &[u8]| {
            let head = b"R\0\0\0\x07postrider\0outbox\0d\0\x02\x01id\0\0\0\0\x17\xff\xff\xff\xff\0";
            [head, second, b"\0\0\0\0\x19\xff\xff\xff\xff"].concat()
        };
        let mut mapper = Mapper::new(Settings::default());
        let mut check = |second: &[u8], expected| {
            assert_eq!(mapper.read(&relation(second), POSITION), Ok(expected));
        };
        check(b"routing_key", Change::Description);
        check(b"rkk", Change::ColumnsLost(vec!["routing_key".into()]));
        check(b"rkk", Change::Description);
    }

    #[test]
    fn only_rows_count_in_the_index() {
        let mut mapper = Mapper::new(Settings::default());
        let mut check = |frame: &[u8], ignored: Ignored, is_row: bool| {
            let change = mapper.read(frame, POSITION).unwrap();
            assert_eq!(change, Change::Ignored(ignored));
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
