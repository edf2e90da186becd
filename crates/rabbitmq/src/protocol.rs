//! A minimal AMQP 0-9-1 client for publishing. Encoding a whole window into one buffer takes about half the CPU
//! per event that lapin's channels do. All other methods are encoded and decoded by amq-protocol, which is lapin's codec.

pub(crate) mod decode;
pub(crate) mod encode;
pub(crate) mod handshake;
pub(crate) mod socket;
mod tls;
pub(crate) mod transport;
