//! The PostgreSQL side of Postrider: the replication stream and all SQL.
//!
//! [`Server`] holds the connection settings, and [`RelayTarget`] names a relay's slot, publication and tables.
//! [`Admin`] is an SQL connection; each folder adds its operations to it. [`SlotStream`] reads the slot as
//! [`postrider_relay::Frame`]s and acknowledges only a [`postrider_relay::Watermark`]. A slot is never created
//! implicitly, because a recreated slot would hide the events that the old one had not delivered.
//!
//! Each folder depends only on those listed before it:
//!
//! | folder | purpose |
//! | --- | --- |
//! | `connect` | connection strings, TLS, login and error classification |
//! | `coverage` | the proof that the stream misses no rows, and gaps |
//! | `preflight` | checks of the server, publication and slot |
//! | `stream` | the replication protocol |
//! | `failover` | continuing with a slot after a promotion or an upgrade |
//! | `backfill` | sending outbox rows that the source has missed |
//! | `polling` | [`PollStream`], the source for databases without logical replication |
//! | `quarantine` | the relay's reads and writes of undeliverable events |
//! | `setup` | `init`, slot management and switching the source |
//! | `operator` | queries behind the operator commands |
//! | `prune` | deleting old outbox and inbox rows |
//! | `doctor` | diagnostics with suggested fixes |

mod backfill;
mod checkpoint;
mod compat;
mod connect;
mod coverage;
mod doctor;
mod error;
mod failover;
mod operator;
mod polling;
mod position;
mod preflight;
mod prune;
mod quarantine;
mod schema;
mod setup;
mod source;
mod stream;
mod target;

pub use backfill::delivered_before::DeliveredBefore;
pub use backfill::{Backfill, BackfillProgress, BackfillReader};
pub use checkpoint::Checkpoint;
pub use compat::*;
pub use connect::admin::Admin;
pub use connect::certificates::Certificates;
pub use connect::server::Server;
pub use connect::session_settings::{LEFT as LEFT_SETTINGS, pinned as pinned_settings};
pub use coverage::Coverage;
pub use coverage::gap::{Gap, GapCause};
pub use coverage::poller::PollerFacts;
pub use doctor::{Finding, FindingCode, Severity};
pub use error::{Error, FatalProblem, Reason};
pub use failover::adopt::Continuity;
pub use failover::history::TimelineHistory;
pub use failover::proof::DeliveredPosition;
pub use operator::filter::Filter;
pub use operator::inbox_rows::{InboxFilter, InboxRecord, InboxRow};
pub use operator::payload::Payloads;
pub use operator::quarantine_view::{MessageRest, ParkedEvent, ParkedMessage, Totals, Undelivered};
pub use operator::replay::{Replay, ReplayPlan};
pub use operator::requests::{EventResult, RequestProgress, ResultCount, SubmittedRequest};
pub use operator::table_sample::{TableColumn, TableSample, TypeClass};
pub use polling::PollStream;
pub use polling::lease::{Lease, LeaseHolder};
pub use postrider_credentials::libpq::UrlError;
pub use preflight::cloud::Provider;
pub use preflight::inspect::{
    Inspection, PublicationFacts, QuarantineFacts, RelayRow, SlotFacts, TableFacts,
};
pub use preflight::standbys::StandbyFacts;
pub use prune::delivered::DeliveredXid;
pub use prune::inbox::Prunable;
pub use prune::old_rows::Retention;
pub use prune::outbox::Pruned;
pub use quarantine::Quarantine;
pub use schema::{ROLES_SQL, SCHEMA_SQL, SQL_FILES};
pub use setup::plan::Planned;
pub use setup::recover::{Recovery, SlotRepair};
pub use setup::slot::{AdvanceTo, Slot};
pub use source::Source;
pub use stream::create_slot::SlotOptions;
pub use stream::progress::{Blocker, Progress};
pub use stream::slot_stream::SlotStream;
pub use stream::unsendable::UnsendableLock;
pub use target::{NameError, RelayTarget, TableName, Uuids};
