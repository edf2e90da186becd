//! The `postrider` binary: runs one command, and turns its error into a message and an exit code.
//!
//! The crate `postrider-service` has the relay itself, and `postrider-operator` has the command line and the other commands.

// `println!` and `eprintln!` panic on a closed pipe. Use the functions of `postrider_terminal` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[cfg(test)]
mod tests;

use std::ffi::c_long;
use std::process::ExitCode;

use clap::Parser;
use postrider_config::ConfigError;
use postrider_operator::{Cli, start};
use postrider_postgres::Error;
use postrider_service::logs;

/// Each event allocates several short strings. With the C library's allocator, that took a third of the CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A freed block of this many KiB returns to the system at once. The allocator would otherwise keep it for four seconds, and a
/// series of large events would need up to twice as much memory. Small objects share blocks of at most 512 KiB, which are kept.
const LARGE_BLOCK_KIB: c_long = 513;

fn main() -> ExitCode {
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_immediate_size, LARGE_BLOCK_KIB);

    // Both TLS clients use the default provider, so it must be installed before the first connection.
    let ring = postrider_credentials::crypto_provider().install_default();
    assert!(ring.is_ok(), "the provider is installed once");

    start(Cli::parse()).unwrap_or_else(|error| {
        logs::report_failure(&match error.downcast_ref() {
            // A fatal problem already includes its cause and its fix.
            Some(Error::Stop(problem)) => problem.to_string(),
            Some(Error::Standby { .. } | Error::Outage(_)) | None => format!("failed to {error:#}"),
        });
        // Usage and configuration errors exit with 2, all other failures with 1.
        ExitCode::from(if error.is::<ConfigError>() { 2 } else { 1 })
    })
}
