//! Operations for `doctor`, the canary and the operator commands. They are not performance-critical and use lapin.

pub(crate) mod canary;
pub(crate) mod certificates;
mod channel_error;
mod connection;
pub(crate) mod inspect;
pub(crate) mod parking;
pub(crate) mod topology;
