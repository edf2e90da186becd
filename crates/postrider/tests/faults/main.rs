//! Fault injection tests of a running relay, on private servers.
//!
//! Each test starts a write workload, injects a fault and lets the workload continue. The oracle then checks
//! that every committed event arrived unchanged and in order, and that the slot reached the end of the WAL.
//!
//! Duplicates fail a test unless it has published a *mark*: a message that records the slot's position at the
//! time of a fault. Events above that position may arrive again after the mark.

mod hosts;
mod postgres;
mod quarantine;
mod rabbitmq;
mod relay;
mod support;
