//! The replication protocol: creating a slot, streaming from it and acknowledging positions.

pub(crate) mod acknowledged;
pub(crate) mod create_slot;
pub(crate) mod progress;
pub(crate) mod receiver;
pub(crate) mod slot_stream;
pub(crate) mod streamed;
mod switch;
pub(crate) mod unsendable;
mod visibility;
