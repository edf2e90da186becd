//! Ring `real`: the binary against real servers, most of them shared, judged from outside.
//!
//! Every `run` logs in as the role of `sql/roles.sql`, never as a superuser, and whatever a relay has logged when
//! its test ends is searched for payloads and passwords.

mod cli;
mod connections;
mod doctor;
mod inbox;
mod messages;
mod monitoring;
mod packaging;
mod quarantine;
mod recovery;
mod replication;
mod support;
