//! Events that the caller should log.

use std::sync::Arc;

use crate::message::Reason;
use crate::pgoutput::Position;

/// Why the relay holds undeliverable events in memory instead of quarantining them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldCause {
    /// `quarantine.burst_events` events failed with no successful delivery in between.
    Burst,
    /// `quarantine.scope` is `halt`.
    Halt,
}

/// Something that an operator should know. A notice never contains a payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// An event is undeliverable and is being quarantined.
    Quarantined {
        /// The event's position.
        position: Position,
        /// The kind of failure.
        reason: Reason,
        /// The error text.
        detail: String,
        /// The number of later events of the aggregate that are quarantined with it.
        followers: usize,
    },
    /// An event is undeliverable, but the relay is holding. The event stays outstanding and blocks its
    /// aggregate.
    Held {
        /// The event's position.
        position: Position,
        /// The kind of failure.
        reason: Reason,
        /// The error text.
        detail: String,
        /// Why the relay holds.
        cause: HoldCause,
    },
    /// A successful delivery has ended the hold.
    Resumed,
    /// An event that was held has been confirmed.
    Released {
        /// The event's position.
        position: Position,
    },
    /// The retry of a quarantine row failed, and the row is parked again.
    PutBack {
        /// The event's position.
        position: Position,
        /// The kind of failure.
        reason: Reason,
        /// The error text.
        detail: String,
    },
    /// No queue is bound for a route that needs none, so its messages are dropped.
    DroppedRoute {
        /// The exchange.
        exchange: Arc<str>,
        /// The routing key.
        routing_key: Box<str>,
    },
    /// Messages on a route are being returned, nacked or left unconfirmed.
    BadRoute {
        /// The exchange.
        exchange: Arc<str>,
        /// The routing key.
        routing_key: Box<str>,
        /// [`Reason::Unrouted`], [`Reason::Unconfirmed`] or [`Reason::Nacked`].
        reason: Reason,
        /// An event has used up its attempts, so later events on this route are not retried individually.
        /// This is never true for nacks.
        settled: bool,
    },
    /// An event was dropped because an operator has erased it. Its aggregate is left out, because that name is part of
    /// the erased data.
    Erased {
        /// The event's position.
        position: Position,
        /// The message id, if the row has a readable one.
        message_id: Option<Box<str>>,
        /// The event type, if the row has a readable one.
        event_type: Option<Box<str>>,
    },
    /// An operator's request was executed.
    Followed {
        /// Its `id` in `postrider.command`.
        id: i64,
        /// `retry`, `discard` or `park`.
        verb: &'static str,
        /// The number of rows that changed state.
        rows: u64,
    },
    /// Rows past their retention period were deleted.
    Pruned {
        /// Rows of the quarantine that were delivered or discarded.
        rows: u64,
        /// Rows of `postrider.command`.
        requests: u64,
    },
    /// A row of `postrider.command` is not a valid request.
    BadCommand {
        /// The row's position.
        position: Position,
        /// The error text.
        why: String,
    },
    /// Mapped columns were dropped from an outbox table or renamed.
    ColumnsLost {
        /// Their names.
        columns: Vec<Box<str>>,
    },
    /// A row was ignored because its table is in the publication but is not an outbox.
    OtherTable {
        /// The schema-qualified name.
        table: String,
    },
    /// `message.type_names` is set but has no entry for an event's type, so consumers may ignore the message.
    UnlistedType {
        /// The event type, which was used as the type name.
        event_type: Box<str>,
    },
    /// A row header was dropped because its name is reserved.
    HeaderDropped {
        /// The name.
        name: String,
    },
    /// The stream has messages of a type that this version does not know.
    UnknownMessage {
        /// The message's type byte.
        letter: u8,
    },
}
