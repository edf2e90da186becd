//! Turns replication frames into outstanding events, and passes each to the scheduler or the quarantine.

use std::time::Duration;

use bytes::Bytes;

use super::{Relay, Transaction};
use crate::ack::ProtocolError;
use crate::context::{Context, Notice, Now, QuarantineScope};
use crate::mapping::{EventRow, Ignored, Item, Mapped, UnmappableRow};
use crate::message::{AggregateKey, Message, Parts, Reason};
use crate::outbox::RelationName;
use crate::pgoutput::{Frame, Position};
use crate::publish::{AckTarget, OutstandingEvent};

/// A relay that reads older commits is behind. Above this lag, a survey finds a decision sooner than the stream does.
const BEHIND_AFTER: Duration = Duration::from_secs(1);

impl Relay {
    /// Handles one frame of the replication stream. After an error the caller must start a new session.
    pub fn on_frame(&mut self, now: Now, frame: Frame) -> Result<(), ProtocolError> {
        match frame {
            Frame::Begin { commit_lsn, committed_us } => {
                self.cx.acks.begin(now.mono, commit_lsn, committed_us)?;
                self.transaction = Transaction { committed_us, ..Transaction::default() };
                self.mapper.set_commit_time(committed_us);
            }
            Frame::Skip(rows) => {
                self.transaction.index = self.transaction.index.saturating_add(rows);
                self.mapper.set_backfill();
            }
            Frame::Change(bytes) => {
                if bytes.first() == Some(&b'O') {
                    self.cx.acks.set_commit_time(now.unix_us);
                    self.mapper.set_origin(now.unix_us);
                }
                self.read_change(&bytes)?;
            }
            Frame::Message { transactional: true, prefix, content } => {
                self.read_message(&prefix, &content)?;
            }
            Frame::Message { transactional: false, .. } => self.count_ignored(Ignored::Message),
            Frame::Commit { commit_lsn, end_lsn } => self.cx.acks.commit(commit_lsn, end_lsn)?,
            Frame::Keepalive { wal_end, reply_requested } => {
                self.cx.acks.keepalive(wal_end);
                if reply_requested {
                    self.reporter.on_reply_request(now.mono);
                }
            }
        }
        if self.cx.buffer.events > 0
            && (self.mapper.is_backfill() || now.since(self.transaction.committed_us) > BEHIND_AFTER)
        {
            self.quarantine.on_behind();
        }
        if !self.is_full() {
            self.cx.buffer.last_progress = now.mono;
        }
        Ok(())
    }

    fn next_position(&self) -> Position {
        Position { commit_lsn: self.cx.acks.open().unwrap_or_default(), index: self.transaction.index }
    }

    fn read_change(&mut self, bytes: &Bytes) -> Result<(), ProtocolError> {
        let item = match self.mapper.map_frame(bytes, self.next_position()) {
            Ok(item) => item,
            // An undecodable INSERT may be an event, so it is quarantined instead of skipped.
            Err(error) if bytes.first() == Some(&b'I') => Item::Event(
                UnmappableRow::new(Reason::BadValue, format!("the row cannot be read: {error}")).into(),
            ),
            Err(error) => return Err(ProtocolError::Malformed(error.to_string())),
        };
        self.apply(item)
    }

    /// Handles a transactional logical decoding message, which may be an event or a canary.
    fn read_message(&mut self, prefix: &[u8], content: &[u8]) -> Result<(), ProtocolError> {
        let position = self.next_position();
        let canary_queue = self.cx.settings.mapping.canary.as_deref();
        let Some(queue) = canary_queue.filter(|queue| queue.as_bytes() == prefix) else {
            let row = self.mapper.map_message(prefix, content, position);
            return self.apply(row.map_or(Item::Ignored(Ignored::Message), Item::Event));
        };
        self.cx.acks.open().ok_or(ProtocolError::Outside("a canary"))?;
        match canary_message(queue, content, position) {
            Some(message) => {
                self.transaction.index += 1;
                let committed_us = self.transaction.committed_us;
                let event =
                    OutstandingEvent::new(position, Ok(message), Vec::new(), AckTarget::Canary, committed_us);
                self.admit(None, event, None);
            }
            None => self.count_ignored(Ignored::Message),
        }
        Ok(())
    }

    fn apply(&mut self, item: Item) -> Result<(), ProtocolError> {
        let position = self.next_position();
        let Context { settings, acks, telemetry, .. } = &mut self.cx;
        if item.is_row() {
            acks.open().ok_or(ProtocolError::Outside("a row change"))?;
            self.transaction.index += 1;
        }
        match item {
            Item::Event(row) if row.replay.as_ref().is_none_or(|replay| replay.slot == settings.slot) => {
                self.read_event(position, row)?;
            }
            Item::Command(command) if command.slot == settings.slot => {
                // A request holds the slot back like an event, so it survives a restart.
                let ack = acks.track()?;
                self.quarantine.submit(&mut self.cx, command, ack);
            }
            Item::Decision(decision) if decision.command.slot == settings.slot => {
                let ack = acks.track()?;
                self.quarantine.on_streamed_decision(&mut self.cx, decision, ack);
            }
            Item::Pause(request) if request.slot == settings.slot => self.begin_pause(&request)?,
            // These requests are for another relay.
            Item::Event(_) | Item::Command(_) | Item::Decision(_) | Item::Pause(_) => {
                self.count_ignored(Ignored::Command);
            }
            Item::ReplayControl => self.quarantine.on_replay_control(),
            Item::BadCommand(why) => {
                telemetry.notify(Notice::BadCommand { position, why });
                self.count_ignored(Ignored::Command);
            }
            Item::SkippedTable(RelationName { schema, name }) => {
                let table = format!("{schema}.{name}");
                telemetry.notify_once(&format!("table {table}"), Notice::OtherTable { table });
                self.count_ignored(Ignored::OtherTable);
            }
            Item::Ignored(ignored) => {
                if let Ignored::Unknown(letter) = ignored {
                    telemetry.notify_once(&format!("letter {letter}"), Notice::UnknownMessage { letter });
                }
                self.count_ignored(ignored);
            }
            Item::Description | Item::OtherTable(_) => {}
            Item::ColumnsLost(columns) => telemetry.notify(Notice::ColumnsLost { columns }),
        }
        Ok(())
    }

    fn read_event(&mut self, position: Position, row: EventRow) -> Result<(), ProtocolError> {
        let Context { settings, acks, telemetry, .. } = &mut self.cx;
        let (aggregate, first, more) = match row.result {
            Ok(Mapped { message, aggregate, dropped_headers, further }) => {
                if let Some(event_type) = row.unlisted_type {
                    telemetry.notify_once(&format!("type {event_type}"), Notice::UnlistedType { event_type });
                }
                telemetry.counters.headers_dropped += dropped_headers.len() as u64;
                for name in dropped_headers {
                    telemetry.notify_once(&name, Notice::HeaderDropped { name: name.to_string() });
                }
                (Some(aggregate), Ok(message), further)
            }
            Err(mut unmappable) => {
                let more = std::mem::take(&mut unmappable.further);
                (unmappable.aggregate.take(), Err(unmappable), more)
            }
        };
        let target = AckTarget::Slot(acks.track()?);
        telemetry.saw_due_without_offset |= row.due_lacks_offset;
        // The time of the insert tells the versions of a reused id apart, even within a transaction or a backfill.
        let committed_us = row.inserted_us.unwrap_or(self.transaction.committed_us);
        let mut event = OutstandingEvent::new(position, first, more, target, committed_us);
        event.bytes += row.row_key.as_deref().map_or(0, str::len);
        event.row_key = row.row_key;
        event.is_backfill = row.is_copy && row.replay.is_none() && settings.scope != QuarantineScope::Halt;
        if let Some(replay) = row.replay {
            event.replay = replay.id;
            event.is_redirected = replay.is_redirected;
        }
        event.is_erased =
            self.quarantine.is_erased(aggregate.as_ref(), &event, self.transaction.committed_us);
        self.admit(aggregate, event, row.due_us);
        Ok(())
    }

    fn admit(&mut self, aggregate: Option<AggregateKey>, event: OutstandingEvent, due_us: Option<i64>) {
        self.cx.buffer.add(event.bytes);
        if event.replay.is_some() {
            self.cx.replays.on_buffered();
        }
        if let Some(event) = self.quarantine.intercept(&mut self.cx, aggregate.as_ref(), event, due_us) {
            self.scheduler.push(aggregate, event);
        }
    }

    fn count_ignored(&mut self, ignored: Ignored) {
        *self.cx.telemetry.counters.ignored.entry(ignored.as_str()).or_default() += 1;
    }
}

/// Builds a test message that goes straight to `queue`. Returns `None` if `id` is too long for a message id.
fn canary_message(queue: &str, id: &[u8], position: Position) -> Option<Message> {
    let parts = Parts {
        position,
        exchange: "".into(),
        routing_key: queue,
        message_id: std::str::from_utf8(id).unwrap_or_default(),
        event_type: "canary",
        content_type: "text/plain",
        ..Parts::default()
    };
    Message::new(parts, &mut Vec::new()).ok()
}
