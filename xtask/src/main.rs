//! The entry point of `cargo xtask`. Every command waits for its build, so it has few dependencies.

mod audit;
mod fuzz;
mod mutants;
mod program;
mod setup;
mod slot;

use std::process::ExitCode;

use anyhow::Result;
use xtask::cli::{self, Cli, Task};
use xtask::workspace;

fn main() -> ExitCode {
    cli::finish(run(&Cli::from_command_line()).map(|()| ExitCode::SUCCESS))
}

fn run(cli: &Cli) -> Result<()> {
    let root = &workspace::root()?;
    if let Some(servers) = &cli.servers {
        program::select_servers(servers)?;
    }
    setup::provide(&cli.task)?;
    match &cli.task {
        Task::Slot { arguments } => slot::run(root, arguments),
        Task::Install(_) => Ok(()),
        Task::Audit => audit::run(root),
        Task::Fuzz(arguments) => fuzz::run(root, arguments),
        Task::Mutants(arguments) => mutants::run(root, arguments),
        Task::Demo(_) => program::DEMO.run(root),
        Task::Tidy => program::TIDY.run(root),
        Task::Bench(_) => program::BENCHMARKS.run(root),
        Task::Test(arguments) if arguments.cargo.is_empty() => program::TESTS.run(root),
        _ => program::TASKS.run(root),
    }
}
