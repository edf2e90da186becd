//! Parses operator requests. They are rows of `postrider.command` and arrive through the slot like events.
//!
//! A [`Decision`] announces a change that its command has already made. A [`Command`] comes from a release or a schema
//! before 0.4, and the relay executes it. It applies only to quarantine rows that precede it in the WAL, so reading it
//! again after a restart has no further effect.

use std::ops::RangeInclusive;

use serde::Deserialize;

use super::Erasures;
use crate::message::AggregateHash;
use crate::pgoutput::{Position, RelationMessage, Value};

/// A valid request concerning quarantine rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The slot whose relay should execute it.
    pub slot: String,
    /// The action to perform.
    pub verb: OperatorAction,
    /// The rows to perform it on.
    pub request: Request,
}

/// The origin of a request and the quarantine rows that it selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The request's position in the WAL. Later rows are not affected.
    pub position: Position,
    /// The request's `id` in `postrider.command`.
    pub id: i64,
    /// The role that submitted it.
    pub by: String,
    /// Selects every row of these aggregates.
    pub aggregates: Vec<AggregateHash>,
    /// Selects the rows at these positions.
    pub positions: Vec<Position>,
}

/// A request whose rows `postrider.decide` has already changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// What was done, and to which rows.
    pub command: Command,
    /// The number of changed rows.
    pub rows: u64,
    /// The events without a row that the relay must drop.
    pub erasure: Option<Box<Erasures>>,
}

/// The argument of a replay request. It contains the whole outbox row, so the relay never queries the outbox.
#[derive(Debug, Deserialize)]
pub(crate) struct Replay {
    pub(crate) slot: String,
    /// The table's schema and name.
    pub(crate) table: (Box<str>, Box<str>),
    /// Each column's name, type OID (the base type's for a domain) and text.
    pub(crate) columns: Vec<(Box<str>, u32, Option<Box<str>>)>,
    /// Overrides the event's exchange.
    #[serde(default)]
    pub(crate) exchange: Option<Box<str>>,
    /// Overrides the routing key. `exchange` is then the default exchange.
    #[serde(default)]
    pub(crate) queue: Option<Box<str>>,
    /// The id of the `start_replay` request. Earlier releases do not write one.
    #[serde(default)]
    pub(crate) id: Option<i64>,
    /// The row's due time has passed and its event was not cancelled, so the copy is an ordinary event.
    #[serde(default)]
    pub(crate) fired: bool,
    /// Only this many of the event's messages are sent, because an operator has discarded the later ones.
    #[serde(default)]
    pub(crate) messages: Option<usize>,
}

/// A request that the relay pauses where it reads it.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct PauseRequest {
    /// The request's `id` in `postrider.command`.
    #[serde(skip)]
    pub(crate) id: i64,
    pub(crate) slot: String,
    /// The length of the pause in milliseconds.
    pub(crate) ms: u64,
}

/// A parsed row of the command table.
#[derive(Debug)]
pub(crate) enum OperatorRequest {
    Quarantine(Command),
    Decision(Decision),
    Replay(Replay),
    /// `start_replay` only supplies an id, and `cancel_replay` is read from the table as a [`StoredRequest`].
    ReplayControl,
    Pause(PauseRequest),
}

/// A request that was read from the table instead of the stream.
#[derive(Debug)]
pub(crate) enum StoredRequest {
    /// The request's position is a lower bound: just after the events that existed when its rows were chosen.
    Quarantine(OperatorAction, Request),
    Decision(Decision),
    /// The ids of the replays to cancel.
    CancelReplays(RangeInclusive<i64>),
}

impl StoredRequest {
    /// Returns `None` if the request is not valid or cannot be executed ahead of the stream.
    pub(crate) fn parse(id: i64, verb: &str, argument: &str, by: &str) -> Option<Self> {
        #[derive(Deserialize)]
        struct Ids {
            from: i64,
            to: i64,
        }
        if verb == "cancel_replay" {
            return serde_json::from_str(argument)
                .ok()
                .map(|Ids { from, to }| Self::CancelReplays(from..=to));
        }
        let argument: Argument = serde_json::from_str(argument).ok()?;
        let verb = OperatorAction::named(verb)?;
        if let Some(rows) = argument.applied {
            let request = argument.request(Position::default(), id, by).ok()?;
            let command = Command { slot: argument.slot, verb, request };
            return Some(Self::Decision(Decision { command, rows, erasure: argument.erasure }));
        }
        let position = Position { commit_lsn: argument.before.as_deref()?.parse().ok()?, index: 0 };
        Some(Self::Quarantine(verb, argument.request(position, id, by).ok()?))
    }
}

/// What an operator can do with quarantine rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorAction {
    /// Publish the rows again.
    Retry,
    /// Mark the rows as discarded without publishing them.
    Discard,
    /// Cancel the retry of the rows.
    Park,
}

impl OperatorAction {
    fn named(verb: &str) -> Option<Self> {
        [Self::Retry, Self::Discard, Self::Park].into_iter().find(|action| action.as_str() == verb)
    }

    /// The value of the column `verb`.
    pub fn as_str(self) -> &'static str {
        match self {
            OperatorAction::Retry => "retry",
            OperatorAction::Discard => "discard",
            OperatorAction::Park => "park",
        }
    }
}

/// The column indexes of the command table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommandLayout {
    id: Option<usize>,
    verb: Option<usize>,
    argument: Option<usize>,
    requested_by: Option<usize>,
}

/// The JSON in the column `argument`.
#[derive(Deserialize)]
struct Argument {
    slot: String,
    #[serde(default)]
    aggregates: Vec<String>,
    #[serde(default)]
    positions: Vec<String>,
    /// The end of the source when the rows were chosen. Earlier releases do not write it.
    #[serde(default)]
    before: Option<String>,
    /// See [`Decision::rows`].
    #[serde(default)]
    applied: Option<u64>,
    #[serde(default)]
    erasure: Option<Box<Erasures>>,
}

impl Argument {
    fn request(&self, position: Position, id: i64, by: &str) -> Result<Request, String> {
        let aggregates = self.aggregates.iter().map(|digits| {
            AggregateHash::from_hex(digits)
                .ok_or_else(|| format!("request {id} names an aggregate that is not 32 hex digits"))
        });
        let positions = self
            .positions
            .iter()
            .map(|text| text.parse::<Position>().map_err(|e| format!("request {id}: {e}")));
        Ok(Request {
            position,
            id,
            by: by.to_owned(),
            aggregates: aggregates.collect::<Result<_, _>>()?,
            positions: positions.collect::<Result<_, _>>()?,
        })
    }
}

impl CommandLayout {
    pub(crate) fn of(message: &RelationMessage<'_>) -> CommandLayout {
        let index = |name: &str| message.columns.iter().position(|column| column.name == name.as_bytes());
        CommandLayout {
            id: index("id"),
            verb: index("verb"),
            argument: index("argument"),
            requested_by: index("requested_by"),
        }
    }

    /// Parses one row. The error is a text for the log.
    pub(crate) fn read(&self, values: &[Value<'_>], position: Position) -> Result<OperatorRequest, String> {
        let text = |index: Option<usize>, name: &str| match index.and_then(|at| values.get(at)) {
            Some(Value::Text(bytes)) => {
                std::str::from_utf8(bytes).map_err(|_| format!("its column {name} is not valid UTF-8"))
            }
            Some(Value::Omitted(_)) => Err(format!("its {name} is larger than limits.in_flight_bytes")),
            _ => Err(format!("it has no {name}")),
        };
        let id = text(self.id, "id")?.parse().map_err(|_| "its id is not a number".to_owned())?;
        let verb = match text(self.verb, "verb")? {
            "start_replay" | "cancel_replay" => return Ok(OperatorRequest::ReplayControl),
            "pause" => {
                let request = serde_json::from_str(text(self.argument, "argument")?)
                    .map_err(|e| format!("the argument of request {id} cannot be read: {e}"))?;
                return Ok(OperatorRequest::Pause(PauseRequest { id, ..request }));
            }
            "replay" => {
                // serde's error is dropped because it may quote the payload.
                let replay = serde_json::from_str(text(self.argument, "argument")?);
                let unreadable = |_| format!("the row in replay request {id} cannot be read");
                return replay.map(OperatorRequest::Replay).map_err(unreadable);
            }
            other => OperatorAction::named(other).ok_or_else(|| {
                format!(
                    "request {id} has the unknown verb {other:?}; expected retry, discard, park or replay"
                )
            })?,
        };
        let argument: Argument = serde_json::from_str(text(self.argument, "argument")?)
            .map_err(|e| format!("the argument of request {id} cannot be read: {e}"))?;
        let request =
            argument.request(position, id, text(self.requested_by, "requested_by").unwrap_or_default())?;
        let command = Command { slot: argument.slot, verb, request };
        Ok(match argument.applied {
            Some(rows) => OperatorRequest::Decision(Decision { command, rows, erasure: argument.erasure }),
            None => OperatorRequest::Quarantine(command),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pgoutput::Lsn;

    const POSITION: Position = Position { commit_lsn: Lsn(9), index: 1 };
    const LAYOUT: CommandLayout =
        CommandLayout { id: Some(0), verb: Some(1), argument: Some(2), requested_by: Some(3) };

    fn read(verb: &str, argument: &str) -> Result<Command, String> {
        let text = |text: &'static str| Value::Text(text.as_bytes());
        let row = [text("7"), Value::Text(verb.as_bytes()), Value::Text(argument.as_bytes()), text("ada")];
        match LAYOUT.read(&row, POSITION)? {
            OperatorRequest::Quarantine(command) | OperatorRequest::Decision(Decision { command, .. }) => {
                Ok(command)
            }
            OperatorRequest::Replay(replay) => Err(format!("a replay for {}", replay.slot)),
            OperatorRequest::ReplayControl | OperatorRequest::Pause(_) => {
                Err("a request about replays".to_owned())
            }
        }
    }

    #[test]
    fn a_request_names_aggregates_and_positions() {
        let argument = r#"{"slot": "p", "positions": ["0/16B3748/3"],
            "aggregates": ["000102030405060708090a0b0c0d0eFF"]}"#;
        let command = read("retry", argument).unwrap();
        assert_eq!((&*command.slot, command.verb), ("p", OperatorAction::Retry));
        let Request { position, id, by, aggregates, positions } = command.request;
        assert_eq!((position, id, &*by), (POSITION, 7, "ada"));
        assert_eq!(aggregates, [AggregateHash([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 255])]);
        assert_eq!(positions, [Position { commit_lsn: Lsn(0x16B_3748), index: 3 }]);
    }

    #[test]
    fn invalid_requests_are_explained() {
        let check = |verb, argument, expected: &str| {
            let why = read(verb, argument).unwrap_err();
            assert!(why.contains(expected), "{why}");
        };
        check("forget", "{}", "expected retry, discard, park or replay");
        check(
            "replay",
            r#"{"slot": "p", "columns": "secret"}"#,
            "the row in replay request 7 cannot be read",
        );
        check("retry", "{}", "missing field `slot`");
        check("retry", "[]", "cannot be read");
        check("retry", r#"{"slot": "p", "positions": ["0/1"]}"#, "expected an LSN and an index");
        check("discard", r#"{"slot": "p", "aggregates": ["00"]}"#, "32 hex digits");
        check(
            "discard",
            r#"{"slot": "p", "aggregates": ["é00000000000000000000000000000"]}"#,
            "32 hex digits",
        );
    }
}
