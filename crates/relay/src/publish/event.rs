//! An event that has been read but not yet delivered or quarantined.

use crate::ack::PendingAck;
use crate::context::{Context, EventSummary, Notice, Unrouted};
use crate::mapping::{RouteResult, UnmappableRow};
use crate::message::{AggregateHash, AggregateKey, Message, Reason, StoredMessage};
use crate::outbox::{Erasures, EventIdentity};
use crate::pgoutput::Position;

/// How pacing applies to an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Exempt,
    /// If its route is paced, the event must wait in line.
    Paced,
    /// The event has had its turn and may be sent once.
    Admitted,
}

/// An event with its retry state. With extra routes it has several messages, which are sent one at a time.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct OutstandingEvent {
    pub(crate) position: Position,
    /// The message to send next, or what could be built from an unmappable row.
    pub(super) content: Result<Message, Box<StoredMessage>>,
    /// The remaining messages, in reverse order.
    more_messages: Vec<RouteResult>,
    pub(crate) target: AckTarget,
    /// The commit time in microseconds since the Unix epoch.
    pub(crate) committed_us: i64,
    /// The memory used by the event and all its messages.
    pub(crate) bytes: usize,
    /// The size of the current message's header frame.
    pub(super) header_bytes: usize,
    /// Failed publishes, which lengthen the backoff. A broker outage does not count.
    pub(crate) failures: u32,
    /// Failures that count against `retry.attempts`. A nack is back-pressure and does not.
    pub(crate) attempts: u32,
    /// How often the broker closed the connection with an error while this message was in flight.
    pub(super) connections_closed: u32,
    /// The scheduler's count of confirms at the first of those closes.
    pub(super) confirms_at_first_close: u64,
    /// The message is suspected of closing a channel or connection, so it gets a window to itself.
    pub(super) send_alone: bool,
    /// The event would be quarantined if the relay were not holding.
    pub(super) held: bool,
    /// Set once the event is known to be undeliverable.
    pub(crate) failure: Option<Box<DeliveryFailure>>,
    /// The number of its earlier messages that have been delivered.
    pub(crate) messages_delivered: u16,
    /// The replay that the event belongs to.
    pub(crate) replay: Option<i64>,
    /// The event is replayed to another exchange, so its aggregate has no live events.
    pub(crate) is_redirected: bool,
    /// The event belongs to a backfill, which all new events wait for. This is not set under `halt`.
    pub(crate) is_backfill: bool,
    /// See [`EventRow::row_key`](crate::mapping::EventRow::row_key).
    pub(crate) row_key: Option<Box<str>>,
    /// The event is being spilled because the broker rejects it or its route.
    pub(crate) was_rejected: bool,
    /// An operator has erased the event, so it must be neither sent nor stored.
    pub(crate) is_erased: bool,
    pub(crate) pace: Pace,
}

/// What to update when an event completes.
#[derive(Debug)]
pub(crate) enum AckTarget {
    Slot(PendingAck),
    /// The quarantine row that is being retried. The value is [`RetriedRow::order_key`].
    QuarantineRow(Option<AggregateHash>),
    /// A spilled or scheduled row, which is deleted after delivery. The value is [`RetriedRow::order_key`].
    WaitingRow(Option<AggregateHash>),
    /// Nothing. A canary is a test event: it is never retried or quarantined, does not hold the slot back, and
    /// does not end a hold.
    Canary,
}

/// Identifies a quarantine row that was loaded for a retry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetriedRow {
    pub(crate) position: Position,
    /// The aggregate within which the row is ordered, or `None` if it is independent.
    pub(crate) order_key: Option<AggregateHash>,
    pub(crate) bytes: usize,
    /// The row is spilled or scheduled instead of released.
    pub(crate) is_waiting: bool,
}

/// Why an event cannot be delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryFailure {
    pub(crate) reason: Reason,
    pub(crate) detail: String,
    /// The route failed, so the same message may succeed later.
    pub(crate) is_route: bool,
}

impl DeliveryFailure {
    /// A failure that the message itself causes.
    pub(crate) fn of_message(reason: Reason, detail: String) -> Self {
        Self { reason, detail, is_route: false }
    }
}

impl OutstandingEvent {
    pub(crate) fn new(
        position: Position,
        first: RouteResult,
        more_messages: Vec<RouteResult>,
        target: AckTarget,
        committed_us: i64,
    ) -> Self {
        let heap_bytes = |result: &RouteResult| match result {
            Ok(message) => message.heap_bytes(),
            Err(row) => row.message.memory_bytes(),
        };
        let more_bytes = size_of_val(&*more_messages) + more_messages.iter().map(heap_bytes).sum::<usize>();
        let bytes = size_of::<Self>() + heap_bytes(&first) + more_bytes;
        let (content, failure) = match first {
            Ok(message) => (Ok(message), None),
            Err(UnmappableRow { reason, detail, message, .. }) => {
                (Err(message), Some(Box::new(DeliveryFailure::of_message(reason, detail))))
            }
        };
        // The table does not record which rows were rejected before.
        let is_row = matches!(target, AckTarget::QuarantineRow(_) | AckTarget::WaitingRow(_));
        let pace = if is_row { Pace::Paced } else { Pace::Exempt };
        Self {
            position,
            header_bytes: content.as_ref().map_or(0, Message::header_frame_bytes),
            content,
            more_messages,
            target,
            committed_us,
            bytes,
            failures: 0,
            attempts: 0,
            connections_closed: 0,
            confirms_at_first_close: 0,
            send_alone: false,
            held: false,
            failure,
            messages_delivered: 0,
            replay: None,
            is_redirected: false,
            is_backfill: false,
            row_key: None,
            was_rejected: false,
            is_erased: false,
            pace,
        }
    }

    pub(crate) fn message(&self) -> Option<&Message> {
        self.content.as_ref().ok()
    }

    /// Removes the trace context from the message if its headers then fit into `frame_max`, and returns whether they do.
    /// A trace is not worth an event in quarantine.
    pub(super) fn fit_without_trace(&mut self, frame_max: u32) -> bool {
        let fitted = self.message().and_then(|message| message.fitted_without_trace(frame_max as usize));
        let Some(message) = fitted else { return false };
        self.header_bytes = message.header_frame_bytes();
        self.content = Ok(message);
        true
    }

    /// Whether the event completes without being sent, because it is erased or its replay is cancelled.
    pub(crate) fn is_dropped(&self, cx: &Context) -> bool {
        self.is_erased || cx.replays.is_cancelled(self.replay)
    }

    pub(crate) fn identity<'a>(&'a self, aggregate: Option<&'a AggregateKey>) -> EventIdentity<'a> {
        EventIdentity {
            commit_lsn: self.position.commit_lsn,
            committed_us: self.committed_us,
            ids: match &self.content {
                Ok(message) => [Some(message.message_id()), message.outbox_id()],
                Err(stored) => [stored.message_id.as_deref(), stored.outbox_id()],
            },
            aggregate,
            is_replay: self.replay.is_some() || self.is_redirected,
        }
    }

    /// Marks the event if it came from the stream and `erasure` selects it. Returns whether that is the case.
    pub(crate) fn erase(&mut self, aggregate: Option<&AggregateKey>, erasure: &Erasures) -> bool {
        let is_selected =
            matches!(self.target, AckTarget::Slot(_)) && erasure.contains(self.identity(aggregate));
        self.is_erased |= is_selected;
        is_selected
    }

    /// Whether the event is quarantined the first time that its route fails for `reason`. A redirected replay and a backfill
    /// are not retried, because an operator and the later events are waiting for their end.
    pub(super) fn fails_at_once(&self, reason: Reason, unrouted: Unrouted) -> bool {
        match reason {
            Reason::ChannelClosed => self.is_redirected || self.is_backfill,
            // `accept` does not keep the event, so it must give a queue the time to appear.
            Reason::Unrouted => self.is_backfill && !unrouted.discards(),
            _ => false,
        }
    }

    /// The key to store with the event. A replayed copy has none, because giving up the copy does not give up the event.
    pub(crate) fn stored_row_key(&self) -> Option<Box<str>> {
        self.row_key.clone().filter(|_| self.replay.is_none())
    }

    pub(super) fn is_canary(&self) -> bool {
        matches!(self.target, AckTarget::Canary)
    }

    pub(super) fn is_last_message(&self) -> bool {
        self.more_messages.is_empty()
    }

    /// After two closed connections, the message is sent with nothing else in flight to see if it is the cause.
    pub(super) fn needs_own_connection(&self) -> bool {
        self.connections_closed >= 2
    }

    /// Moves on to the next route's message, with fresh retry state.
    pub(super) fn into_next_message(mut self) -> Self {
        let message = self.more_messages.pop().expect("the caller checked that another message follows");
        let next = Self::new(self.position, message, self.more_messages, self.target, self.committed_us);
        Self {
            bytes: self.bytes,
            messages_delivered: self.messages_delivered.saturating_add(1),
            replay: self.replay,
            is_redirected: self.is_redirected,
            is_backfill: self.is_backfill,
            row_key: self.row_key,
            is_erased: self.is_erased,
            pace: if self.pace == Pace::Exempt { Pace::Exempt } else { Pace::Paced },
            ..next
        }
    }

    /// Moves past messages that were delivered before the event was read from its row again.
    pub(crate) fn skip_delivered(mut self, messages: u16) -> Self {
        while self.messages_delivered < messages && !self.is_last_message() {
            self = self.into_next_message();
        }
        self
    }

    pub(super) fn count_attempt(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.attempts = self.attempts.saturating_add(1);
    }

    /// Marks the event as undeliverable.
    pub(super) fn fail(&mut self, reason: Reason, detail: String) {
        self.failure = Some(Box::new(DeliveryFailure::of_message(reason, detail)));
    }

    /// Marks the event as undeliverable for as long as its route fails.
    pub(super) fn fail_with_route(&mut self, reason: Reason, detail: String) {
        self.failure = Some(Box::new(DeliveryFailure { reason, detail, is_route: true }));
    }

    /// Lets the slot advance past the event and frees its buffer space. A row from the table affects neither.
    pub(crate) fn complete(self, cx: &mut Context) {
        if self.is_erased {
            let EventSummary { position, message_id, event_type, .. } = self.summary(None);
            cx.telemetry.notify(Notice::Erased { position, message_id, event_type });
        }
        if self.was_rejected {
            cx.telemetry.stuck.on_spilled(self.position);
        } else {
            cx.telemetry.stuck.remove(self.position);
        }
        match (self.target, self.replay) {
            (AckTarget::Slot(ack), None) => cx.acks.complete(ack),
            (AckTarget::Slot(ack), Some(replay)) => {
                cx.replays.on_unbuffered(replay);
                cx.replays.count_done(replay, Some(ack));
            }
            (AckTarget::Canary, _) => {}
            (AckTarget::WaitingRow(_), Some(replay)) => return cx.replays.count_done(replay, None),
            (AckTarget::QuarantineRow(_) | AckTarget::WaitingRow(_), _) => return,
        }
        cx.buffer.remove(self.bytes);
    }

    /// The row that the event was read from, if it did not come from the stream.
    pub(crate) fn retried_row(&self) -> Option<RetriedRow> {
        let (order_key, is_waiting) = match self.target {
            AckTarget::QuarantineRow(key) => (key, false),
            AckTarget::WaitingRow(key) => (key, true),
            AckTarget::Slot(_) | AckTarget::Canary => return None,
        };
        Some(RetriedRow { position: self.position, order_key, bytes: self.bytes, is_waiting })
    }

    /// The undelivered messages in the form that the quarantine stores. The copy of an unmappable row can be
    /// large and is not needed again, so it is moved out.
    pub(crate) fn take_stored(&mut self) -> StoredMessage {
        let take = |stored: &mut StoredMessage| {
            let (row, bad_headers) = (stored.row.take(), std::mem::take(&mut stored.bad_headers));
            StoredMessage { bad_headers, row, ..stored.clone() }
        };
        let further = self.more_messages.iter_mut().rev().map(|result| match result {
            Ok(message) => StoredMessage::from(&*message),
            Err(row) => take(&mut row.message),
        });
        let first = self.content.as_mut().map_or_else(|stored| take(stored), |message| (&*message).into());
        StoredMessage { further: further.collect(), ..first }
    }
}
