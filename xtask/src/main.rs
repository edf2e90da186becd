//! Development commands, run as `cargo xtask NAME`. They run the relay as a program and do not link its crates.

mod bench;
mod book;
mod cargo_tool;
mod checks;
mod demo;
mod digits;
mod dist;
mod generate;
mod install;
mod scenarios;
mod servers;
mod slot;
mod test;
mod workspace;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Error, Result};
use clap::{Parser, Subcommand};
use testenv::install::versions::{self, Versions};

use checks::{audit, fuzz, mutants, semver, tidy};
use generate::{corpus, dashboard, picture};
use scenarios::{alerts, chaos, failover, interop, logins, model, shop};

/// Development commands for Postrider
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    /// Server versions: `system`, `current` (PostgreSQL 18, RabbitMQ 4.2), `next` (PostgreSQL 19, RabbitMQ 4.3),
    /// or a list like `postgres=17,rabbitmq=4.2`. Defaults to `TESTENV_SERVERS`, or else `system`
    #[arg(long, global = true, value_name = "VERSIONS")]
    servers: Option<String>,
    #[command(subcommand)]
    task: Task,
}

#[derive(clap::Args)]
struct Consent {
    /// Install missing packages without asking
    #[arg(long)]
    yes: bool,
}

#[derive(Subcommand)]
enum Task {
    /// Run the relay on private servers, kill it halfway, and check what was delivered
    Demo(demo::Arguments),
    /// Run the example shop on private servers, take its card service down, and check every order
    Shop(Consent),
    /// Run rustfmt, Clippy, `tidy` and the tests that need no server
    Check,
    /// Run the tests
    Test(test::Arguments),
    /// Run both test tiers without prompts (the same as `test --all --yes`)
    Ci,
    /// Install the system packages that the tests need
    Install(Consent),
    /// Keep PostgreSQL and RabbitMQ running for later test runs
    Servers(Consent),
    /// Check the repository layout, dependency boundaries and import cycles
    Tidy,
    /// Build the manual with mdBook and check its links
    Book,
    /// Check that the library crates still offer the API of the latest release
    Semver,
    /// Run `postrider slot` from this checkout
    #[command(disable_help_flag = true)]
    Slot {
        /// Arguments for `postrider slot`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Measure throughput while the relay's HTTP server is overloaded
    HttpLoad(bench::http_load::Arguments),
    /// Check the licenses, sources and advisories of dependencies with cargo-deny
    Audit,
    /// Test the TLS and authentication methods of both servers
    Logins,
    /// Run cargo-mutants on the state machine
    Mutants(mutants::Arguments),
    /// Regenerate the screenshot of the status page
    Picture(Consent),
    /// Regenerate the pgoutput recordings for the decoder's tests
    Corpus,
    /// Inject random faults under load and check the deliveries
    Chaos(chaos::Arguments),
    /// Compare random sequences of commands and failures with a reference model
    Model(model::Arguments),
    /// Run Patroni switchovers and failovers under load, with a RabbitMQ cluster and two relays
    Failover(failover::Arguments),
    /// Feed mutated pgoutput recordings to the decoder and the state machine
    Fuzz(fuzz::Arguments),
    /// Test the presets against real consumers and producers of other frameworks
    Interop(interop::Arguments),
    /// Build the release binary, its Debian package, the libraries and the Helm chart
    Dist(dist::Arguments),
    /// Check that each Prometheus alert fires and resolves
    Alerts(Consent),
    /// Regenerate the Grafana dashboard from the documented metrics
    Dashboard {
        /// Also validate it against Grafana's types from npm
        #[arg(long)]
        schema: bool,
    },
    /// Measure the throughput and latency of a release build
    Bench(bench::Arguments),
    #[command(hide = true)]
    BenchPublisher(bench::publisher::Arguments),
}

#[tokio::main]
async fn main() -> ExitCode {
    run(Cli::parse()).await.unwrap_or_else(|error| {
        eprintln!("xtask: failed to {error:#}");
        ExitCode::FAILURE
    })
}

async fn run(cli: Cli) -> Result<ExitCode> {
    if let Some(servers) = &cli.servers {
        select_servers(servers)?;
    }
    let root = &workspace::root()?;
    match cli.task {
        Task::Demo(arguments) => demo::run(root, arguments).await?,
        Task::Shop(Consent { yes }) => shop::run(root, yes).await?,
        Task::Check => return test::check(root),
        Task::Test(arguments) => return test::run(root, arguments).await,
        Task::Ci => return test::run(root, test::Arguments::ci()).await,
        Task::Install(Consent { yes }) => _ = install::servers_and_languages(yes)?,
        Task::Servers(Consent { yes }) => servers::run(yes).await?,
        Task::Tidy => tidy::check(root)?,
        Task::Book => println!("{}", book::build(root)?.display()),
        Task::Semver => semver::check(root)?,
        Task::HttpLoad(arguments) => bench::http_load::run(root, arguments).await?,
        Task::Audit => audit::run(root)?,
        Task::Logins => logins::run(root).await?,
        Task::Slot { arguments } => slot::run(root, &arguments)?,
        Task::Mutants(arguments) => mutants::run(root, &arguments)?,
        Task::Picture(Consent { yes }) => picture::take(root, yes).await?,
        Task::Corpus => corpus::record().await?,
        Task::Chaos(arguments) => chaos::run(root, arguments).await?,
        Task::Model(arguments) => model::run(root, arguments).await?,
        Task::Failover(arguments) => failover::run(root, arguments).await?,
        Task::Fuzz(arguments) => fuzz::run(root, &arguments)?,
        Task::Interop(arguments) => {
            let yes = arguments.yes;
            if let Some(tests) = interop::run(root, arguments).await? {
                return test::run(root, test::Arguments::cargo_test(yes, tests)).await;
            }
        }
        Task::Dist(arguments) => dist::run(root, arguments)?,
        Task::Alerts(Consent { yes }) => alerts::run(root, yes).await?,
        Task::Dashboard { schema } => dashboard::write(root, schema)?,
        Task::Bench(arguments) => {
            bench::build(root)?;
            bench::run(arguments).await?;
        }
        Task::BenchPublisher(arguments) => bench::publisher::run(arguments).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Applies `--servers` to this process and its children. Setting a variable in place is unsafe, so xtask executes
/// itself again with the variable set.
fn select_servers(servers: &str) -> Result<()> {
    servers.parse::<Versions>().context("read --servers")?;
    if std::env::var(versions::VARIABLE).as_deref() == Ok(servers) {
        return Ok(());
    }
    let mut xtask = Command::new(std::env::current_exe().context("find the xtask binary")?);
    xtask.args(std::env::args_os().skip(1)).env(versions::VARIABLE, servers);
    Err(Error::new(xtask.exec()).context("restart xtask"))
}
