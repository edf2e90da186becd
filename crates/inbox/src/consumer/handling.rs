//! The way of a message from its attempt to the step that the policy chooses. Nothing here uses the broker.
//!
//! The [`runner`] works on deliveries, and [`deferred`] on stored messages. Both make an [`attempt`], ask the
//! [`decider`] for the next step, and record a failure in the [`store`].

pub(super) mod attempt;
pub(super) mod backoff;
mod baseline;
pub(super) mod batch;
pub(super) mod claim;
pub(super) mod decider;
pub(super) mod deferred;
pub(super) mod gate;
pub(super) mod job;
pub(super) mod liveness;
pub(super) mod policy;
pub(super) mod reporter;
pub(super) mod result;
pub(super) mod runner;
pub(super) mod scheduler;
pub(super) mod step;
pub(super) mod store;
