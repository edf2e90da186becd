//! Runs the checks of `cargo xtask tidy`.

use std::process::ExitCode;

use xtask::{cli, workspace};

fn main() -> ExitCode {
    cli::finish(workspace::root().and_then(|root| xtask_tidy::check(&root)).map(|()| ExitCode::SUCCESS))
}
