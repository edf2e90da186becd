//! The PostgreSQL side of Postrider: the replication stream and all SQL.
//!
//! [`Server`] holds the connection settings, and [`RelayTarget`] names a relay's slot, publication and tables.
//! [`Admin`] is an SQL connection, which the functions of each folder take. [`SlotStream`] reads the slot as
//! [`postrider_relay::Frame`]s and acknowledges only a [`postrider_relay::Watermark`]. A new slot would hide the
//! events that a lost one had not delivered, so replacing a slot always records a gap.
//!
//! Each folder depends only on those listed before it:
//!
//! | folder | purpose |
//! | --- | --- |
//! | `sql` | names, quoting, positions and the embedded schema, without any I/O |
//! | `connect` | connection strings, TLS, login and error classification |
//! | `preflight` | checks of the server, publication and slot, and the proof that no rows are missed |
//! | `outbox_table` | the description of an outbox table, and SQL that reads its columns |
//! | `marking::row` | SQL for the key, the content and the mark of a row |
//! | `source` | reading events from the WAL ([`SlotStream`]), by polling ([`PollStream`]) or in a backfill |
//! | `quarantine` | the relay's reads and writes of undeliverable events |
//! | `setup` | `init`, slot management and switching the source |
//! | `prune` | deleting old outbox and inbox rows |
//! | `marking` | marking or deleting published rows, and the record of the rows that were left out |
//! | `operator` | queries behind the operator commands |
//! | `doctor` | diagnostics with suggested fixes |
//!
//! # Statements
//!
//! A fixed statement on Postrider's own tables is a `.sql` file beside its caller, which includes it with
//! `include_str!` and reads its columns by name. The file's first comment describes its parameters. Add a cast where
//! PostgreSQL cannot infer a parameter's type, so that the file can be pasted into psql with `\bind`. A statement of
//! one or two lines can be a constant instead.
//!
//! A statement is assembled in Rust if it reads the application's tables, or if its text depends on the schema or on an
//! operator's filter. So are statements that share a long condition, and those that must reach the server as one
//! message.
//!
//! The binary must also work on the schemas of earlier releases. If a statement does not, add a line such as `--
//! Schema: 7 and later` or `-- Schema: 7 to 8`, with the numbers of `SchemaLevel`. `cargo xtask test statements::`
//! prepares each file on every schema that it claims to support.

mod compat;
mod connect;
mod doctor;
mod error;
mod marking;
mod operator;
mod outbox_table;
mod preflight;
mod prune;
mod quarantine;
mod setup;
mod source;
mod sql;

pub use compat::*;
pub use connect::admin::Admin;
pub use connect::certificates::Certificates;
pub use connect::server::Server;
pub use connect::session_settings::{LEFT as LEFT_SETTINGS, pinned as pinned_settings};
pub use doctor::{Finding, FindingCode, Severity};
pub use error::{Error, FatalProblem, Reason};
pub use operator::events::Payloads;
pub use operator::filter::Filter;
pub use operator::inbox_rows::{InboxFilter, InboxRecord, InboxRow};
pub use operator::quarantine_view::{MessageRest, ParkedEvent, ParkedMessage, Totals, Undelivered};
pub use operator::replay::ReplayPlan;
pub use operator::requests::{EventResult, RequestProgress, ResultCount, SubmittedRequest};
pub use operator::table_sample::{TableColumn, TableSample, TypeClass};
pub use postrider_credentials::libpq::UrlError;
pub use preflight::cloud::Provider;
pub use preflight::coverage::gap::{Gap, GapCause};
pub use preflight::coverage::{Coverage, PollerFacts};
pub use preflight::inspect::{
    Inspection, PublicationFacts, QuarantineFacts, RelayRow, SlotFacts, SourceFacts, TableFacts,
};
pub use preflight::source_kind::Source;
pub use preflight::standbys::StandbyFacts;
pub use prune::delivered::DeliveredXid;
pub use prune::inbox::Prunable;
pub use prune::old_rows::Retention;
pub use prune::outbox::Pruned;
pub use quarantine::Quarantine;
pub use setup::plan::Planned;
pub use setup::recover::{Recovery, SlotRepair};
pub use setup::slot::{AdvanceTo, Slot};
pub use source::backfill::selection::DeliveredBefore;
pub use source::backfill::{Backfill, BackfillProgress, BackfillReader};
pub use source::failover::{Continuity, DeliveredPosition, TimelineHistory};
pub use source::polling::PollStream;
pub use source::polling::lease::{Lease, LeaseHolder};
pub use source::wal::create_slot::SlotOptions;
pub use source::wal::progress::{Blocker, Progress};
pub use source::wal::slot_stream::SlotStream;
pub use source::wal::unsendable::UnsendableLock;
pub use sql::checkpoint::Checkpoint;
pub use sql::schema::{ROLES_SQL, SCHEMA_SQL, SQL_FILES};
pub use sql::target::{NameError, RelayTarget, TableName, Uuids};

/// This module is for use by Postrider's other crates. Its items can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::doctor::rehearsal::{Feature, Rehearsal, Workload};
    pub use crate::marking::skipped::Skipped;
    pub use crate::operator::deferred;
    pub use crate::operator::events::{EventFilter, OutboxRow};
    pub use crate::operator::find::{FoundEvents, FoundRow, Outstanding, RowProof};
    pub use crate::operator::replay::control::ReplaySupport;
    pub use crate::operator::replay::{ReplayTo, RowLocation};
    pub use crate::operator::requests::Withdrawal;
    pub use crate::operator::scheduled::Cancellation;
    pub use crate::operator::stored_events::StoredEvent;
    pub use crate::prune::Activity;
    pub use crate::prune::cancellations::Remaining;
    pub use crate::quarantine::rewrite::RebuiltMessage;
    pub use crate::setup::init::PublishedTables;
    pub use crate::setup::slot::UnsentEvents;
    pub use crate::sql::quote::literal;
    pub use crate::sql::state::RowState;
    pub use crate::sql::target::{FurtherMark, MarkValue, Marking};

    pub mod preflight {
        pub use crate::preflight::*;
    }
    pub mod source {
        pub use crate::source::*;
    }
    pub mod quarantine {
        pub use crate::quarantine::*;
    }
    pub mod setup {
        pub use crate::setup::*;
    }
    pub mod prune {
        pub use crate::prune::*;
    }
    pub mod marking {
        pub use crate::marking::*;
    }
    pub mod operator {
        pub use crate::operator::*;
    }
    pub mod doctor {
        pub use crate::doctor::*;
    }
}
