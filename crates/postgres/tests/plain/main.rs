//! Tests of the PostgreSQL crate that need only Rust, so that plain `cargo test` runs them.

mod sql_files;
mod tls;
