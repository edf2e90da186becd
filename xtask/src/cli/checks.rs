//! The arguments of the commands that run or assess the tests.

use std::ffi::OsString;

use super::SOURCES;

/// The arguments of `cargo xtask test`.
#[derive(clap::Args, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a command-line flag")]
pub struct TestArgs {
    /// Run only the tests and checks whose name, as shown by --list, contains one of these strings
    #[arg(value_name = "FILTER")]
    pub filters: Vec<String>,
    /// Run the second tier instead: lints, docs, other languages, the browser, clusters, versions and upgrades
    #[arg(long)]
    pub extended: bool,
    /// Run the long variants instead, which CI leaves to the weekly workflow
    #[arg(long)]
    pub weekly: bool,
    /// Run both tiers and the long variants
    #[arg(long)]
    pub all: bool,
    /// With --all, leave out the long variants
    #[arg(long, requires = "all", conflicts_with = "weekly")]
    pub no_weekly: bool,
    /// With `polling`, run only the tests that both sources share, and run them with polling
    #[arg(long, default_value = "wal", value_parser = SOURCES)]
    pub source: Option<String>,
    /// Print the names of the selected tests without running them
    #[arg(long)]
    pub list: bool,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
    /// Run `cargo test` with these arguments, ignoring tiers
    #[arg(last = true, conflicts_with_all = ["filters", "extended", "weekly", "all", "list", "source"])]
    pub cargo: Vec<OsString>,
}

/// The arguments of `cargo xtask compat`.
#[derive(clap::Args)]
pub struct CompatArgs {
    /// Run only the examples whose name begins with one of these strings, such as `java`
    #[arg(value_name = "PREFIX")]
    pub prefixes: Vec<String>,
    /// Print the names of the selected tests without running them
    #[arg(long)]
    pub list: bool,
    /// Install or download missing servers and tools without asking
    #[arg(long)]
    pub yes: bool,
}

/// The arguments of `cargo xtask fuzz`.
#[derive(clap::Args)]
pub struct FuzzArgs {
    /// How long to run
    #[arg(long, default_value_t = 60)]
    pub seconds: u64,
    /// The first seed; each input uses the next one
    #[arg(long, conflicts_with = "only")]
    pub seed: Option<u64>,
    /// Replay only the input with this seed
    #[arg(long, value_name = "SEED")]
    pub only: Option<u64>,
}

/// The arguments of `cargo xtask mutants`.
#[derive(clap::Args)]
pub struct MutantsArgs {
    /// Test only the mutants whose file or description matches this regular expression
    pub filter: Option<String>,
    /// Additional arguments for cargo-mutants, such as `--list` or `--shard 0/4`
    #[arg(last = true)]
    pub extra: Vec<OsString>,
}
