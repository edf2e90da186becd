//! Behavior that is specific to the polling source. `cargo xtask test --source polling` runs the tests that
//! both sources share.

mod application;
mod commits;
mod fixture;
mod messages;
mod migrations;
mod own_tables;
mod sequences;
mod server_moves;
mod setup;
mod switching;
mod triggers;
