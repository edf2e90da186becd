//! Events that have failed: which of them are quarantined, and how they are retried.
//!
//! A row is `parked` until an operator or `quarantine.auto_retry` retries it, `released` while it is being retried,
//! and finally `delivered` or `discarded`.

pub(super) mod auto_retry;
pub(super) mod index;
pub(super) mod recount;
pub(super) mod retry;
mod undeliverable;
