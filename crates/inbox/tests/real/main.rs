//! Tests of the inbox against real servers.

#[cfg(feature = "consumer")]
mod consumer;
mod sql;
