//! The relay as a running process, which is what `postrider run` starts.
//!
//! [`run`] connects the state machine to PostgreSQL and RabbitMQ, and [`http`] serves its state.

// `println!` and `eprintln!` panic on a closed pipe. Use the functions of `postrider_terminal` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod events;
pub mod health;
pub mod http;
pub mod logs;
pub mod metrics;
pub mod run;
mod traces;
