//! The consumer loop, with a real broker and database.

mod bad_handlers;
mod baseline;
mod batches;
mod cleanup;
mod deep_headers;
mod deferred;
mod delivery;
mod emitting;
mod fixture;
mod gaps;
mod limits;
mod logs;
mod metrics;
#[cfg(feature = "sqlx")]
mod neighbour;
mod non_utf8;
#[cfg(feature = "sqlx")]
mod pools;
mod status;
