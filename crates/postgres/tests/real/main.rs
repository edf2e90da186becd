//! Tests of the PostgreSQL crate against real servers.

mod admin;
mod coverage;
mod doctor;
mod extended;
mod fatal_problems;
mod inbox_cost;
mod init;
mod privileges;
mod quarantine;
mod settings;
mod slots;
mod sql_files;
mod sqlstates;
mod stream;
mod support;
mod tls;
