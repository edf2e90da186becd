//! Postrider's state machine. It turns a logical replication stream into AMQP messages and decides when the
//! slot may advance. It performs no I/O and reads no clock, so it can be tested deterministically.
//!
//! Start with [`Relay`], which describes the calling protocol. `docs/architecture.md` has the glossary.
//!
//! Each module depends only on those listed after it:
//!
//! | module | responsibility |
//! | --- | --- |
//! | `relay` | Accepts inputs, passes them to the components below, and returns outputs. |
//! | `quarantine` | Decides which events are quarantined, spilled or scheduled, and orders the tasks on that table. |
//! | `publish` | Keeps each aggregate in order, builds windows, and retries failed events. |
//! | `context` | Holds what these components share: settings, buffer usage, counters and notices. |
//! | `ack` | Computes the position that may be acknowledged, and decides when to report it. |
//! | `mapping` | Builds a message from a row. |
//! | `marking` | Identifies the row of an event, so that the caller can mark it as published. |
//! | `outbox` | Reads the columns of outbox rows and operator requests. |
//! | `message` | Defines the AMQP message, its headers and its limits. |
//! | `pgoutput` | Defines WAL positions, decodes the replication stream, and assembles streamed transactions. |
//!
//! `shell` builds the commands that the other crates suggest in their messages.

mod ack;
mod context;
mod mapping;
mod marking;
mod message;
mod outbox;
mod pgoutput;
mod publish;
pub mod quarantine;
mod relay;
mod shell;

pub use ack::{CheckId, CheckOutcome, ProtocolError, Watermark};
pub use context::{
    Backoff, Counters, Delivered, EventSummary, HoldCause, Notice, Now, Outcome, OutcomeKind,
    QuarantineScope, Settings, StuckEvent, TracedEvent, Unrouted,
};
pub use mapping::{
    EventRow, ExtraRoute, Format, HeaderKind, HeaderTemplate, HeaderTemplateError, Ignored, Item, Mapped,
    Mapper, PAYLOAD, ROW_HEADERS, RowFilter, Settings as MappingSettings, Shape, TYPE_NAME, TableRoute,
    Template, TemplateError, UnmappableRow, known_names,
};
pub use marking::{KeyColumns, RowKey, SentRow};
pub use message::{
    APP_ID, AggregateKey, AggregateKeyError, CONTENT_ENCODING, HeaderValue, Message, REPLY_TO, Reason,
    has_literal_wildcard, is_own_header, matches_topic,
};
pub use outbox::{
    COPY_MARKER, Columns, Command, EpochUnit, Extra, ExtraError, ExtraPlace, FollowedTable, OperatorAction,
    PauseRequest, RelationName, Role, Source, filter_can_match, filter_matches, filter_spellings, rfc3339,
    rfc3339_us,
};
pub use pgoutput::{
    AssembleError, Assembler, Committed, DecodeError, Frame, Lsn, LsnError, Omitted, Position, PositionError,
    Question, ValuePlace, decode_frame,
};
pub use publish::{Broker, BrokerLimits, CloseCause, PublishResult, Verdict, Window, WindowEnd, WindowId};
pub use quarantine::waiting::WaitingStats;
pub use relay::{NotReadyReason, Output, Relay, Snapshot};
pub use shell::{Quotes, ShellCommand, is_hidden};
