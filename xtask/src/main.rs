//! The entry point of `cargo xtask`. Every command waits for its build, so it has few dependencies.

mod audit;
mod fuzz;
mod mutants;
mod program;
mod slot;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser as _;
use xtask::cli::{self, Cli, Task};
use xtask::workspace;

fn main() -> ExitCode {
    cli::finish(run(&Cli::parse()).map(|()| ExitCode::SUCCESS))
}

fn run(cli: &Cli) -> Result<()> {
    let root = &workspace::root()?;
    let servers = cli.servers.as_deref();
    match &cli.task {
        Task::Slot { arguments } => slot::run(root, arguments),
        Task::Audit => audit::run(root),
        Task::Fuzz(arguments) => fuzz::run(root, arguments),
        Task::Mutants(arguments) => mutants::run(root, arguments),
        Task::Demo(_) => program::DEMO.run(root, servers),
        Task::Tidy => program::TIDY.run(root, servers),
        Task::Bench(_) => program::BENCHMARKS.run(root, servers),
        _ => program::TASKS.run(root, servers),
    }
}
