//! The connection to RabbitMQ, with its subscription and its acknowledgements.

pub(super) mod acknowledgements;
pub(super) mod handover;
pub(super) mod parking;
pub(super) mod partitions;
pub(super) mod session;
pub(super) mod subscription;
pub(super) mod url;
pub(super) mod workers;
