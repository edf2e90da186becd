//! The SQL functions of the inbox and their Rust wrappers.

mod batches;
mod concurrent_claims;
mod deduplication;
mod deferred;
mod deferred_model;
mod deferred_progress;
mod encodings;
mod fixture;
mod freeze;
mod one_worker;
mod prune;
mod round_trips;
mod sequence;
mod stress;
mod two_phase;
mod validation;
mod versions;
#[cfg(feature = "sqlx")]
mod with_sqlx;
