//! The way of a message from its attempt to the step that the policy chooses. Nothing here uses the broker.

pub(super) mod attempt;
pub(super) mod backoff;
pub(super) mod batch;
pub(super) mod claim;
pub(super) mod deferred;
pub(super) mod gap;
pub(super) mod job;
pub(super) mod liveness;
pub(super) mod policy;
pub(super) mod rejection;
pub(super) mod reporter;
pub(super) mod result;
pub(super) mod runner;
pub(super) mod scheduler;
pub(super) mod step;
pub(super) mod store;
