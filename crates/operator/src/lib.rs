//! The command line, and the work of all commands except `postrider run`.
//!
//! Each command has one folder in `commands`, with its arguments, queries, decisions and output. What several commands share is
//! in the modules before it. Each module imports only earlier ones:
//!
//! | folder | purpose |
//! | --- | --- |
//! | `exit` | has the exit codes |
//! | `arguments` | has the options and the parsers of values that several commands have |
//! | `connection` | connects to the outbox's database |
//! | `listing` | prints lists whose elements can be large |
//! | `relay_status` | reads the running relay's status |
//! | `event_table` | prints events with their states |
//! | `selection` | has the options that select events |
//! | `tables` | examines an outbox table's columns and rows |
//! | `decisions` | retries, discards and cancels stored events |
//! | `replays` | sends outbox rows again |
//! | `setup` | creates and repairs a relay's source |
//! | `inboxes` | reads and changes a consumer's inbox |
//! | `queues` | declares a consumer's queues |
//! | `commands` | has the commands |
//! | `cli` | lists the commands, and starts one |
//!
//! The queries follow the conventions of [`postrider_postgres`].

// `println!` and `eprintln!` panic on a closed pipe. Use the functions of `postrider_terminal` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod cli;
mod commands;
mod connection;
mod decisions;
mod event_table;
mod exit;
mod inboxes;
mod listing;
mod queues;
mod relay_status;
mod replays;
mod selection;
mod setup;
mod tables;

pub use cli::Cli;
pub use cli::dispatch::start;
// Only the tests of other crates use these.
pub use commands::doctor::diagnosis::doctor as diagnose;
pub use commands::doctor::list::findings_reference;
pub use inboxes::rows::{InboxFilter, inbox_discard, inbox_records, inbox_retry, inbox_rows};
