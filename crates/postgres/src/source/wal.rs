//! The replication protocol: creating a slot, streaming from it and acknowledging positions.

pub(crate) mod acknowledged;
pub(crate) mod create_slot;
pub(crate) mod frame;
pub(crate) mod progress;
mod receiver;
pub(crate) mod skip_undecodable;
pub(crate) mod slot_stream;
pub(crate) mod unsendable;
pub(crate) mod watchdog;
