//! The work of all commands except `postrider run`. A running relay uses only the comparison of `verify`, before it prunes.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`cli`] | declares the commands and their options |
//! | [`commands`] | runs them, and prints their results |
//! | [`diagnosis`] | has the checks of PostgreSQL that only `doctor` runs |
//! | [`queries`] | has the SQL of the other commands, in the conventions of [`postrider_postgres`] |

// `println!` and `eprintln!` panic on a closed pipe. Use the functions in `output` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod cli;
pub mod commands;
pub mod diagnosis;
pub mod queries;
