//! The commands of `cargo xtask` that need the whole test environment. `cargo xtask` builds and starts this program.

mod bench;
mod book;
mod cargo_tool;
mod dist;
mod generate;
mod scenarios;
mod semver;
mod servers;
mod test;

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Parser as _;
use xtask::cli::{self, Cli, Task, TestArgs};
use xtask::workspace;

use generate::{corpus, dashboard, picture};
use scenarios::{alerts, chaos, failover, interop, logins, model, shop};

#[tokio::main]
async fn main() -> ExitCode {
    cli::finish(run(Cli::parse().task).await)
}

async fn run(task: Task) -> Result<ExitCode> {
    let root = &workspace::root()?;
    match task {
        Task::Shop(_) => shop::run(root).await?,
        Task::Check => return test::check(root),
        Task::Test(arguments) => return test::run(root, arguments).await,
        Task::Ci => {
            let both_tiers = TestArgs { all: true, no_weekly: true, ..TestArgs::default() };
            return test::run(root, both_tiers).await;
        }
        Task::Servers(_) => servers::run().await?,
        Task::Book => println!("{}", book::build(root)?.display()),
        Task::Semver => semver::check(root)?,
        Task::Compat(arguments) => return test::released_examples::run(root, arguments).await,
        Task::HttpLoad(arguments) => bench::http_load::run(root, arguments).await?,
        Task::Logins => logins::run(root).await?,
        Task::Picture(_) => picture::take(root).await?,
        Task::Corpus => corpus::record().await?,
        Task::Chaos(arguments) => chaos::run(root, arguments).await?,
        Task::Model(arguments) => model::run(root, arguments).await?,
        Task::Failover(arguments) => failover::run(root, arguments).await?,
        Task::Interop(arguments) => {
            if let Some(tests) = interop::run(root, arguments).await? {
                let cargo = tests.iter().map(Into::into).collect();
                return test::run(root, TestArgs { cargo, ..TestArgs::default() }).await;
            }
        }
        Task::Dist(arguments) => dist::run(root, arguments)?,
        Task::Alerts(_) => alerts::run(root).await?,
        Task::Dashboard { schema } => dashboard::write(root, schema)?,
        Task::Bench(arguments) => bench::run(arguments).await?,
        Task::BenchPoller(arguments) => bench::poller::run(arguments).await?,
        Task::BenchPublisher(arguments) => bench::publisher::run(arguments).await?,
        Task::Demo(_)
        | Task::Install(_)
        | Task::Tidy
        | Task::Slot { .. }
        | Task::Audit
        | Task::Mutants(_)
        | Task::Fuzz(_) => {
            bail!("run this command here: start it with `cargo xtask`");
        }
    }
    Ok(ExitCode::SUCCESS)
}
