//! Reads decoded rows: finds the configured columns of each outbox table, and parses operator requests.

mod column_type;
mod columns;
mod command;
mod epoch;
mod erasure;
mod extra;
mod filter;
mod json_path;
mod relation;
mod row;
mod timestamp;

pub(crate) use column_type::ColumnType;
pub use columns::{Columns, Role, Source};
pub use command::PauseRequest;
pub use command::{Command, Decision, OperatorAction, Request};
pub(crate) use command::{OperatorRequest, Replay, StoredRequest};
pub use epoch::EpochUnit;
pub use erasure::Erasures;
pub(crate) use erasure::EventIdentity;
pub use extra::{Extra, ExtraError, ExtraPlace};
pub use filter::{filter_can_match, filter_matches, filter_spellings};
pub(crate) use json_path::columns_of;
#[cfg(test)]
pub(crate) use relation::ColumnRef;
pub use relation::{COPY_MARKER, FollowedTable, RelationName};
pub(crate) use relation::{Described, Layout, Relation, Relations};
pub(crate) use row::{Cell, Row};
pub(crate) use timestamp::Timestamp;
pub use timestamp::{rfc3339, rfc3339_us};
