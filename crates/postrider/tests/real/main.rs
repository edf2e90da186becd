//! Black-box tests of the `postrider` binary against real servers, which most tests share.
//!
//! The relay logs in as the role from `sql/roles.sql`, so a missing privilege fails a test. Its log is
//! searched for payloads and passwords when the test ends.
//!
//! Tests in a module named `extended` run only in the second tier. Tests in a module named `versioned` run in
//! both tiers, on different server versions.

mod aging;
mod cli;
mod compatibility;
mod connections;
mod consumers;
mod doctor;
mod failover;
mod find;
mod gaps;
mod inbox;
mod messages;
mod model;
mod monitoring;
mod packaging;
mod polling;
mod quarantine;
mod recovery;
mod replication;
mod services;
mod support;
