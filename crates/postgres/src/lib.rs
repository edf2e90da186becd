//! The PostgreSQL side of Postrider: the replication stream and all SQL.
//!
//! [`Server`] holds the connection settings, and [`RelayTarget`] names a relay's slot, publication and tables.
//! [`Admin`] is an SQL connection; each folder adds its operations to it. [`SlotStream`] reads the slot as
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
//! | `source` | reading events from the WAL ([`SlotStream`]), by polling ([`PollStream`]) or in a backfill |
//! | `quarantine` | the relay's reads and writes of undeliverable events |
//! | `setup` | `init`, slot management and switching the source |
//! | `prune` | deleting old outbox and inbox rows |
//! | `operator` | queries behind the operator commands |
//! | `doctor` | diagnostics with suggested fixes |

mod compat;
mod connect;
mod doctor;
mod error;
mod operator;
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
#[doc(hidden)]
pub use doctor::features::{Feature, check_feature, rehearse_feature};
#[doc(hidden)]
pub use doctor::rehearsal::{Rehearsal, Workload, rehearse_delivery};
#[doc(hidden)]
pub use doctor::takeover::check_takeover;
pub use doctor::{Finding, FindingCode, Severity};
pub use error::{Error, FatalProblem, Reason};
#[doc(hidden)]
pub use operator::deferred;
#[doc(hidden)]
pub use operator::events::{EventFilter, OutboxRow};
pub use operator::filter::Filter;
#[doc(hidden)]
pub use operator::find::{FoundEvents, FoundRow, RowProof};
pub use operator::inbox_rows::{InboxFilter, InboxRecord, InboxRow};
pub use operator::payload::Payloads;
pub use operator::quarantine_view::{MessageRest, ParkedEvent, ParkedMessage, Totals, Undelivered};
pub use operator::replay::{Replay, plan::ReplayPlan};
#[doc(hidden)]
pub use operator::replay::{ReplayTo, control::ReplaySupport, location::RowLocation};
pub use operator::requests::{EventResult, RequestProgress, ResultCount, SubmittedRequest};
#[doc(hidden)]
pub use operator::stored_events::StoredEvent;
pub use operator::table_sample::{TableColumn, TableSample, TypeClass};
#[doc(hidden)]
pub use operator::{
    retire::UnsentEvents, scheduled::Cancellation, scheduled::sample_pending, skipped::Skipped,
};
pub use postrider_credentials::libpq::UrlError;
pub use preflight::cloud::Provider;
pub use preflight::coverage::Coverage;
pub use preflight::coverage::gap::{Gap, GapCause};
pub use preflight::coverage::poller::PollerFacts;
pub use preflight::inspect::{
    Inspection, PublicationFacts, QuarantineFacts, RelayRow, SlotFacts, TableFacts,
};
pub use preflight::source_facts::SourceFacts;
pub use preflight::source_kind::Source;
pub use preflight::standbys::StandbyFacts;
pub use prune::delivered::DeliveredXid;
#[doc(hidden)]
pub use prune::delivered::cancellations::{Remaining, sweep_cancellations, sweep_timers};
pub use prune::inbox::{Prunable, prune_inbox};
pub use prune::old_rows::Retention;
pub use prune::outbox::Pruned;
#[doc(hidden)]
pub use prune::{activity::Activity, partitions::check_partitions, partitions::oldest_partition};
pub use quarantine::Quarantine;
#[doc(hidden)]
pub use quarantine::rewrite::RebuiltMessage;
#[doc(hidden)]
pub use setup::other_tools::{PublishedTables, owner_backup_problem, published_tables};
pub use setup::plan::Planned;
pub use setup::recover::{Recovery, SlotRepair};
#[doc(hidden)]
pub use setup::roles::check_role_creation;
pub use setup::slot::{AdvanceTo, Slot};
pub use source::backfill::delivered_before::DeliveredBefore;
#[doc(hidden)]
pub use source::backfill::records::stored_backfill_rows;
pub use source::backfill::{Backfill, BackfillProgress, BackfillReader};
pub use source::failover::adopt::Continuity;
pub use source::failover::history::TimelineHistory;
pub use source::failover::proof::DeliveredPosition;
pub use source::polling::PollStream;
pub use source::polling::lease::{Lease, LeaseHolder};
pub use source::wal::create_slot::SlotOptions;
pub use source::wal::progress::{Blocker, Progress};
pub use source::wal::slot_stream::SlotStream;
pub use source::wal::unsendable::UnsendableLock;
pub use sql::checkpoint::Checkpoint;
pub use sql::schema::{ROLES_SQL, SCHEMA_SQL, SQL_FILES};
#[doc(hidden)]
pub use sql::state::RowState;
pub use sql::target::{NameError, RelayTarget, TableName, Uuids};
