//! Postrider's state machine. It turns a logical replication stream into AMQP messages and decides when the
//! slot may advance. It performs no I/O and reads no clock, so it can be tested deterministically.
//!
//! Start with [`Relay`], which describes the calling protocol. `docs/architecture.md` has the glossary.
//!
//! Each module depends only on those listed after it:
//!
//! | module | responsibility |
//! | --- | --- |
//! | `relay` | Accepts inputs, passes them to the components below, and returns effects. |
//! | `quarantine` | Decides which events are quarantined, and schedules the jobs that store and retry them. |
//! | `publish` | Keeps each aggregate in order, builds windows, and retries failed events. |
//! | `context`, `telemetry`, `settings` | State that these components share: limits, counters and notices. |
//! | `ack` | Computes the position that may be acknowledged, and decides when to report it. |
//! | `mapping` | Builds a message from a row. |
//! | `outbox` | Reads the columns of outbox rows and operator requests. |
//! | `message`, `pgoutput` | The AMQP message and the replication stream's formats. |

mod ack;
mod backoff;
mod compat;
mod context;
mod json;
mod lsn;
mod mapping;
mod message;
mod outbox;
mod pgoutput;
mod publish;
pub mod quarantine;
mod relay;
mod settings;
mod telemetry;

pub use ack::{CheckId, CheckOutcome, ProtocolError, Watermark};
pub use backoff::Backoff;
pub use context::Now;
pub use lsn::{Lsn, LsnError, Position, PositionError};
pub use mapping::change::{Change, Ignored, Mapper};
pub use mapping::template::{Template, TemplateError};
pub use mapping::{
    ExtraRoute, Format, HeaderKind, HeaderTemplate, HeaderTemplateError, Mapped, PAYLOAD, ROW_HEADERS,
    RowFilter, Settings as MappingSettings, Shape, TYPE_NAME, TableRoute, UnmappableRow, known_names,
};
pub use message::Message;
pub use message::aggregate_key::{AggregateKey, AggregateKeyError};
pub use message::header_value::HeaderValue;
pub use message::headers::is_own_header;
pub use message::limits::APP_ID;
pub use message::reason::Reason;
pub use outbox::columns::{Columns, Role, Source};
pub use outbox::command::{Command, OperatorAction};
pub use outbox::epoch::EpochUnit;
pub use outbox::extra::{Extra, ExtraError, ExtraPlace};
pub use outbox::relation::{FollowedTable, RelationName};
pub use outbox::timestamp::{rfc3339, rfc3339_us};
pub use pgoutput::decode::DecodeError;
pub use pgoutput::frame::Frame;
pub use publish::{Broker, BrokerLimits, CloseCause, PublishResult, Verdict, Window, WindowEnd, WindowId};
pub use relay::{Effect, NotReadyReason, Relay, Snapshot};
pub use settings::{QuarantineScope, Settings, Unrouted};
pub use telemetry::{Counters, Delivered, HoldCause, Notice, Outcome, OutcomeKind};

#[expect(deprecated, reason = "re-exports the deprecated names")]
pub use compat::{Answer, Checked, Fate, Further, Refused, Trouble, Verb};
