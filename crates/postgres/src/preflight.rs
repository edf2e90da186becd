//! Checks that the server, publication and slot are safe to stream from, at startup and while the relay runs.

pub(crate) mod checks;
pub mod cloud;
pub mod coverage;
pub mod identity;
pub(crate) mod inspect;
mod local_times;
pub(crate) mod lost_discards;
pub(crate) mod own_tables;
pub mod recorded_relays;
pub mod relay_row;
pub(crate) mod restore;
pub(crate) mod run;
pub(crate) mod schema_version;
pub mod served_outboxes;
pub(crate) mod server_faults;
pub(crate) mod source_kind;
pub(crate) mod standbys;
pub mod tables;
mod unread_slots;
pub mod untrusted_code;

pub(crate) use coverage::coverage;
pub use coverage::deleted_rows::{dismiss_losses, excuse_deletions, start_counting_deletions};
pub use local_times::{check_event_times, check_time_column};
pub(crate) use local_times::{local_zone, with_default_zone};
pub use own_tables::{blame_own_tables, own_table_problems, polling_warnings};
pub use recorded_relays::{Intent, check_configuration};
pub use restore::{has_moved_since, is_restored, record_polled_timeline, repair_earlier_restore};
pub use run::{check, check_polling, inspect};
pub(crate) use run::{inspect_catalog, record_checkpoint, record_coverage, record_slot};
pub use schema_version::{has_inbox, require_set_up, require_supported_schema};
pub use server_faults::known_server_fault;
pub use source_kind::has_own_table;
pub use source_kind::{
    confirmed, end_of, has_polling_schema, has_polling_triggers, position, require_direct_connection,
    require_source, source, source_end, source_for, source_identity, wal_end,
};
pub use standbys::standbys;
pub use unread_slots::unread_slots;
pub use untrusted_code::{require_trusted_code, untrusted_code};
