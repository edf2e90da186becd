//! The connection to RabbitMQ, with its subscription and its acknowledgements.
//!
//! The [`intake`] runs one [`session`] after another, and opens each when [`readiness`] allows it. A session receives
//! deliveries on its [`link`] and keeps them in its [`backlog`], which starts [`tasks`] as [`workers`] become free.

mod acknowledgements;
mod backlog;
mod handover;
pub(super) mod intake;
mod link;
pub(super) mod partitions;
pub(super) mod queue;
pub(super) mod readiness;
mod session;
mod subscription;
mod tasks;
pub(super) mod url;
mod workers;
