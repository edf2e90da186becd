//! Black-box tests of the `postrider` binary that need only Rust, so that plain `cargo test` runs them.

mod cli;
mod findings;
mod packaging;
mod settings;
mod support;
