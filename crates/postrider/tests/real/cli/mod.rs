//! Argument handling, exit codes and output of the general commands.

mod commands;
mod getting_started;
mod init;
mod large_events;
mod long_statements;
mod roles;
mod sample_output;
mod security_review;
mod settings;
mod shared_server;
mod terminal;
mod xtask_slot;
