//! The relay as a running process, which is what `postrider run` starts.
//!
//! [`run`] connects the state machine to PostgreSQL and RabbitMQ, and [`http`] serves its state. The commands in
//! `postrider-operator` also use this crate's [`config`] and [`output`].

// `println!` and `eprintln!` panic on a closed pipe. Use the functions in `output` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[expect(missing_docs, reason = "`config::keys` describes each setting")]
pub mod config;
pub mod consumers;
pub mod events;
pub mod health;
pub mod http;
pub mod http_client;
pub mod logs;
pub mod metrics;
pub mod output;
pub mod run;
pub mod signals;
mod traces;
