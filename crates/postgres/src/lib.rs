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
//! | `marking::history` | the record of a relay's filters, and of the rows that it has left out |
//! | `marking::skipped` | SQL that recognizes those rows |
//! | `source` | reading events from the WAL ([`SlotStream`]), by polling ([`PollStream`]) or in a backfill |
//! | `quarantine` | the relay's reads and writes of undeliverable events |
//! | `setup` | `init`, slot management and switching the source |
//! | `consumers` | the record of the described consumers |
//! | `prune` | deleting old outbox and inbox rows |
//! | `marking` | marking or deleting published rows |
//! | `findings` | the checks that a relay shares with `doctor` |
//!
//! # Statements
//!
//! A fixed statement on Postrider's own tables is a `.sql` file beside its caller, which includes it with
//! `include_str!` and reads its columns by name. The file's first comment describes its parameters. Add a cast where
//! PostgreSQL cannot infer a parameter's type, so that the file can be pasted into psql with `\bind`. A statement of
//! one or two lines can be a constant instead.
//!
//! A statement is assembled in Rust if it reads the application's tables, or if its text depends on an
//! operator's filter. So are statements that share a long condition, and those that must reach the server as one
//! message.
//!
//! A statement must work on every schema that `preflight::schema_version` supports. `cargo xtask test statements::`
//! prepares each file on all of them.

pub mod connect;
pub mod consumers;
mod error;
pub mod findings;
pub mod marking;
pub mod outbox_table;
pub mod preflight;
pub mod prune;
pub mod quarantine;
pub mod setup;
pub mod source;
pub mod sql;

pub use connect::admin::Admin;
pub use connect::certificates::Certificates;
pub use connect::server::Server;
pub use connect::session_settings::{LEFT as LEFT_SETTINGS, pinned as pinned_settings};
pub use error::{Error, FatalProblem, Outage, Reason};
pub use findings::{Finding, FindingCode, Severity};
pub use marking::skipped::Skipped;
pub use outbox_table::column_type::TypeClass;
pub use postrider_credentials::libpq::UrlError;
pub use preflight::cloud::Provider;
pub use preflight::coverage::gap::{Gap, GapCause};
pub use preflight::coverage::{Coverage, PollerFacts};
pub use preflight::inspect::{
    Inspection, PublicationFacts, QuarantineFacts, RelayRow, SlotFacts, SourceFacts, TableFacts,
};
pub use preflight::source_kind::Source;
pub use preflight::standbys::StandbyFacts;
pub use prune::Activity;
pub use prune::cancellations::Remaining;
pub use prune::delivered::DeliveredXid;
pub use prune::inbox::Prunable;
pub use prune::old_rows::{Retention, Unchecked};
pub use prune::outbox::Pruned;
pub use quarantine::Quarantine;
pub use quarantine::filter::Filter;
pub use quarantine::rewrite::RebuiltMessage;
pub use quarantine::view::{MessageRest, ParkedEvent, ParkedMessage, Totals, Undelivered};
pub use setup::init::PublishedTables;
pub use setup::plan::Planned;
pub use setup::recover::{Recovery, SlotRepair};
pub use setup::slot::{AdvanceTo, Slot, UnsentEvents};
pub use source::backfill::selection::DeliveredBefore;
pub use source::backfill::{Backfill, BackfillProgress, BackfillReader};
pub use source::failover::{Continuity, DeliveredPosition, TimelineHistory};
pub use source::polling::PollStream;
pub use source::polling::lease::{Lease, LeaseHolder};
pub use source::polling::trigger_versions::TriggerVersions;
pub use source::wal::create_slot::SlotOptions;
pub use source::wal::progress::{Blocker, Progress};
pub use source::wal::slot_stream::SlotStream;
pub use source::wal::unsendable::UnsendableLock;
pub use sql::checkpoint::Checkpoint;
pub use sql::quote::literal;
pub use sql::schema::{ROLES_SQL, SCHEMA_SQL, SQL_FILES};
pub use sql::state::RowState;
pub use sql::target::{FurtherMark, MarkValue, Marking, NameError, RelayTarget, TableName, Uuids};
