//! The consumer loop, with a real broker and database.

mod bad_handlers;
mod batches;
mod crashes;
mod delivery;
mod failover;
mod failures;
mod fixture;
mod gaps;
mod limits;
mod metrics;
mod non_utf8;
