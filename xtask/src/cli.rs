//! The command line of `cargo xtask`. It is defined here in full, so that help and usage errors need no further build.

mod bench;
mod checks;
mod dist;
mod help;
mod scenarios;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub use bench::{BenchArgs, HttpLoadArgs, Other, PollerArgs, PollerKind, PublisherArgs};
pub use checks::{CompatArgs, FuzzArgs, MutantsArgs, TestArgs};
pub use dist::{DistArgs, Part};
pub use scenarios::{ChaosArgs, DemoArgs, FailoverArgs, InteropArgs, ModelArgs};

/// The values of `--source`.
const SOURCES: [&str; 2] = ["wal", "polling"];

/// Development commands for Postrider
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
pub struct Cli {
    /// Server versions: `system`, `current` (PostgreSQL 18, RabbitMQ 4.2), `next` (PostgreSQL 19, RabbitMQ 4.3),
    /// or a list like `postgres=17,rabbitmq=4.2`. Defaults to `TESTENV_SERVERS`, or else `system`
    #[arg(long, global = true, value_name = "VERSIONS")]
    pub servers: Option<String>,
    /// The command to run.
    #[command(subcommand)]
    pub task: Task,
}

impl Cli {
    /// Parses the command line of this process. Exits after a usage error or a request for help.
    pub fn from_command_line() -> Self {
        let matches = help::group_commands(Self::command()).get_matches();
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }
}

/// The arguments of a command that may have to install packages.
#[derive(clap::Args)]
pub struct Consent {
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// A command and its arguments.
#[derive(Subcommand)]
pub enum Task {
    /// Run the relay on private servers, kill it halfway, and check what was delivered
    Demo(DemoArgs),
    /// Run the example shop on private servers, take its card service down, and check every order
    Shop(Consent),
    /// Run rustfmt, Clippy, `tidy` and the tests that need no server
    Check,
    /// Run the tests
    Test(TestArgs),
    /// Run the first two test tiers without prompts (the same as `test --all --no-weekly --yes`)
    Ci,
    /// Install the servers, and as root on Debian or Ubuntu the tools of the second tier
    Install(Consent),
    /// Keep PostgreSQL and RabbitMQ running for later test runs
    Servers(Consent),
    /// Check the repository layout, dependency boundaries and import cycles
    Tidy,
    /// Build the manual with mdBook and check its links
    Book,
    /// Check that postrider-inbox still offers the API of the latest release
    Semver,
    /// Run the examples of the latest release's manual against today's libraries
    Compat(CompatArgs),
    /// Run `postrider slot` from this checkout
    #[command(disable_help_flag = true)]
    Slot {
        /// Arguments for `postrider slot`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Measure throughput while the relay's HTTP server is overloaded
    HttpLoad(HttpLoadArgs),
    /// Check the licenses, sources and advisories of dependencies with cargo-deny
    Audit,
    /// Test the TLS and authentication methods of both servers
    Logins,
    /// Run cargo-mutants on the state machine
    Mutants(MutantsArgs),
    /// Regenerate the screenshot of the status page
    Picture(Consent),
    /// Regenerate the pgoutput recordings for the decoder's tests
    Corpus,
    /// Inject random faults under load and check the deliveries
    Chaos(ChaosArgs),
    /// Compare random sequences of commands and failures with a reference model
    Model(ModelArgs),
    /// Run Patroni switchovers and failovers under load, with a RabbitMQ cluster and two relays
    Failover(FailoverArgs),
    /// Feed mutated pgoutput recordings to the decoder and the state machine
    Fuzz(FuzzArgs),
    /// Test the presets against real consumers and producers of other frameworks
    Interop(InteropArgs),
    /// Build the release binary, its Debian package, the libraries and the Helm chart
    Dist(DistArgs),
    /// Check that each Prometheus alert fires and resolves
    Alerts(Consent),
    /// Regenerate the Grafana dashboard from the documented metrics
    Dashboard {
        /// Also validate it against Grafana's types from npm
        #[arg(long)]
        schema: bool,
    },
    /// Measure the throughput and latency of a release build
    Bench(BenchArgs),
    /// Publish an outbox without the relay, as the baseline of `bench`
    #[command(hide = true)]
    BenchPublisher(PublisherArgs),
    /// Publish an outbox with a home-made poller, for `bench --against poller`
    #[command(hide = true)]
    BenchPoller(PollerArgs),
}

/// Prints the error of a failed command, and returns the exit code of the process.
pub fn finish(result: Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        eprintln!("xtask: failed to {error:#}");
        ExitCode::FAILURE
    })
}
