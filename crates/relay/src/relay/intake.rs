//! From a row change to an outstanding event: to the broker, or at once to the quarantine.

use super::Relay;
use super::sentence::place;
use crate::change::{Change, Ignored};
use crate::command::{Command, OperatorAction};
use crate::effect::Notice;
use crate::key::AggregateKey;
use crate::ledger::ProtocolError;
use crate::lsn::Position;
use crate::mapping::{Mapped, UnmappableRow};
use crate::pending::{Condemned, Pending};
use crate::quarantine::{AggregateHash, Job};
use crate::reason::Reason;
use crate::relation::RelationName;
use crate::works::Item;

impl Relay {
    /// A logical message of the open transaction.
    pub(super) fn logical(&mut self, prefix: &[u8], content: &[u8]) -> Result<(), ProtocolError> {
        if self.is_canary(prefix) {
            return self.canary(content);
        }
        if let Some(change) = self.mapper.read_message(prefix, content, self.position()) {
            return self.changed(change);
        }
        self.ignored(Ignored::Message);
        Ok(())
    }

    /// Where the next row change stands.
    pub(super) fn position(&self) -> Position {
        Position { commit_lsn: self.ledger.open().unwrap_or_default(), index: self.transaction.index }
    }

    pub(super) fn change(&mut self, bytes: &[u8]) -> Result<(), ProtocolError> {
        let position = self.position();
        let change = match self.mapper.read(bytes, position) {
            Ok(change) => change,
            // It is a row, so it may be an event: outstanding, and never skipped.
            Err(error) if bytes.first() == Some(&b'I') => {
                let detail = format!("its row cannot be read: {error}");
                let draft = Box::default();
                let further = Vec::new();
                Change::Refused(UnmappableRow {
                    reason: Reason::BadValue,
                    detail,
                    aggregate: None,
                    draft,
                    further,
                })
            }
            Err(error) => return Err(ProtocolError::Malformed(error.to_string())),
        };
        self.changed(change)
    }

    fn changed(&mut self, change: Change) -> Result<(), ProtocolError> {
        let position = self.position();
        let change = match change {
            Change::Replay { slot, event } if slot == self.settings.slot => *event,
            other => other,
        };
        if change.is_row() {
            self.ledger.open().ok_or(ProtocolError::Outside("a row change"))?;
            self.transaction.index += 1;
        }
        match change {
            Change::Event(Mapped { message, aggregate, dropped_headers, further }) => {
                self.counters.headers_dropped += dropped_headers.len() as u64;
                for name in dropped_headers {
                    self.tell_once(&name, Notice::HeaderDropped { name: name.to_string() });
                }
                let ticket = self.ledger.issue()?;
                let pending = Pending::event(message, further, ticket, self.transaction.committed_us);
                self.admit(Some(aggregate), pending);
            }
            Change::Refused(mut refused) => {
                let (ticket, aggregate) = (self.ledger.issue()?, refused.aggregate.take());
                let committed_us = self.transaction.committed_us;
                self.admit(aggregate, Pending::refused(position, refused, ticket, committed_us));
            }
            Change::Command(command) => self.command(command)?,
            Change::Replay { .. } => self.ignored(Ignored::Command),
            Change::BadCommand(why) => {
                self.ignored(Ignored::Command);
                self.tell(Notice::BadCommand { position, why });
            }
            Change::Ignored(ignored) => {
                if let Ignored::Unknown(letter) = ignored {
                    self.tell_once(&format!("letter {letter}"), Notice::UnknownMessage { letter });
                }
                self.ignored(ignored);
            }
            Change::Description => {}
            Change::ColumnsLost(columns) => self.tell(Notice::ColumnsLost { columns }),
            Change::OtherTable(RelationName { schema, name }) => {
                let table = format!("{schema}.{name}");
                self.tell_once(&format!("table {table}"), Notice::OtherTable { table: table.clone() });
            }
        }
        Ok(())
    }

    pub(super) fn admit(&mut self, aggregate: Option<AggregateKey>, mut pending: Pending) {
        self.events += 1;
        self.bytes += pending.bytes;
        if self.parked.has_row(pending.position) {
            self.counters.stored_before += 1;
            self.release_room(pending.bytes);
            self.settle_debt(pending.debt, pending.position, pending.bytes);
        } else if self.parked.parks(aggregate.as_ref(), pending.position) {
            let poison = self.own_poison(&mut pending);
            let (key, scope) = place(&poison, aggregate.as_ref().map(AggregateHash::of));
            let condemned = Condemned { pending, aggregate, key, scope, poison };
            self.works.push(Item::Row(Box::new(condemned)));
        } else {
            self.aggregates.push(aggregate, pending);
        }
    }

    /// A request holds the slot back like an event, so that it is followed even if the relay ends before.
    fn command(&mut self, command: Command) -> Result<(), ProtocolError> {
        let Command { slot, verb, request } = command;
        if slot != self.settings.slot {
            self.ignored(Ignored::Command);
            return Ok(());
        }
        let ticket = self.ledger.issue()?;
        let bytes = size_of::<Item>()
            + request.aggregates.len() * size_of::<AggregateHash>()
            + request.positions.len() * size_of::<Position>();
        self.events += 1;
        self.bytes += bytes;
        let work = match verb {
            OperatorAction::Retry => Job::Release(request),
            OperatorAction::Discard => Job::Discard(request),
            OperatorAction::Park => Job::Park(request),
        };
        self.works.push(Item::Request(work, ticket, bytes));
        Ok(())
    }
}
