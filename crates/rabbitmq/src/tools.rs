//! Operations for `doctor`, the canary and the operator commands. They are not performance-critical and use lapin.

pub(crate) mod canary;
pub(crate) mod certificates;
mod connection;
pub(crate) mod inspect;
mod lapin_error;
pub(crate) mod parking;
mod queue_status;
pub(crate) mod topology;
