//! The pure core of Postrider: it decides, and does nothing else.
//!
//! Frames of the replication stream go in ([`Frame`]), messages for the broker come out
//! ([`Window`]), the broker's word goes in ([`PublishResult`]), and positions that may be acknowledged
//! come out ([`Watermark`]). There is no IO, no clock and no randomness here that is not an argument.

mod aggregate;
mod body;
mod change;
mod columns;
mod command;
mod compat;
#[cfg(test)]
mod corpus;
mod decode;
mod draft;
mod effect;
mod exchanges;
mod extra;
mod frame;
mod header_frame;
mod header_value;
mod headers;
mod hold;
mod key;
mod kind;
mod ledger;
mod limits;
mod lsn;
mod mapping;
mod member;
mod message;
mod outcome;
mod pace;
mod parked;
mod pending;
pub mod quarantine;
mod ready;
mod reason;
mod relation;
mod relay;
mod releases;
mod replay;
mod report;
mod retry;
mod routes;
mod row;
mod settings;
mod snapshot;
mod table;
mod template;
mod timestamp;
mod window;
mod works;

pub use change::{Change, Ignored, Mapper};
pub use columns::{Columns, Role, Source};
pub use command::{Command, OperatorAction};
pub use decode::DecodeError;
pub use effect::{Delivered, Effect, Notice};
pub use extra::{Extra, ExtraError, ExtraPlace};
pub use frame::Frame;
pub use header_value::HeaderValue;
pub use headers::is_own_header;
pub use hold::HoldCause;
pub use key::{AggregateKey, AggregateKeyError};
pub use ledger::{ProtocolError, Watermark};
pub use limits::APP_ID;
pub use lsn::{Lsn, LsnError, Position, PositionError};
pub use mapping::{
    ExtraRoute, Format, HeaderKind, HeaderTemplate, HeaderTemplateError, Mapped, PAYLOAD,
    Settings as MappingSettings, Shape, TYPE_NAME, TableRoute, UnmappableRow, known_names,
};
pub use message::{Broker, BrokerLimits, Message, PublishResult, Verdict, Window, WindowEnd, WindowId};
pub use outcome::{Outcome, OutcomeKind};
pub use reason::Reason;
pub use relation::RelationName;
pub use relay::{Now, Relay};
pub use report::{CheckId, CheckOutcome};
pub use retry::Backoff;
pub use settings::{QuarantineScope, Settings, Unrouted};
pub use snapshot::{Counters, NotReadyReason, Snapshot};
pub use template::{Template, TemplateError};
pub use timestamp::{rfc3339, rfc3339_us};

#[expect(deprecated, reason = "re-exports the deprecated names")]
pub use compat::{Answer, Checked, Fate, Further, Refused, Trouble, Verb};
