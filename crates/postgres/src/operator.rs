//! Queries behind the operator commands `quarantine`, `scheduled`, `replay`, `find`, `erase` and `inbox`, and test events.

pub(crate) mod canary;
pub mod deferred;
pub(crate) mod erase;
pub(crate) mod events;
pub(crate) mod filter;
pub(crate) mod find;
pub(crate) mod inbox_rows;
pub(crate) mod payload;
mod publication;
pub(crate) mod quarantine_view;
pub(crate) mod replay;
pub(crate) mod requests;
pub(crate) mod retire;
pub(crate) mod scheduled;
pub(crate) mod skipped;
mod spellings;
pub(crate) mod stored_events;
pub(crate) mod table_sample;
