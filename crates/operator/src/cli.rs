//! Command-line arguments. The doc comments are the `--help` text and the source of `docs/cli.md`.

#![expect(missing_docs, reason = "a doc comment on a group of options would replace the help of its command")]

mod consumers;
mod events;
mod examples;
mod inbox;
mod parked;
mod prune;
mod quarantine;
mod queue;
mod recover;
mod replay;
mod tail;
mod time;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use postrider_postgres::{AdvanceTo, SlotOptions};
use postrider_service::output::color::Color;

pub use consumers::{ApplyArgs, Consumers, StartArgs};
pub(crate) use events::{Erase, EventFilter, Find, Verify};
pub use inbox::{Inbox, MessageSelection};
pub use parked::{Parked, Selection};
pub use prune::Prune;
pub use quarantine::{ListArgs, Quarantine, RequestArgs, Scheduled};
pub use queue::Queue;
pub use recover::Recover;
pub use replay::Replay;
pub use tail::{Status, Tail};
pub(crate) use time::Time;

/// Publishes events from a PostgreSQL outbox table to RabbitMQ
#[derive(Debug, Parser)]
#[command(name = "postrider", version = env!("VERSION_WITH_COMMIT"))]
#[command(max_term_width = 100, mut_subcommands = examples::add)]
pub struct Cli {
    /// Read the configuration from this file instead of `POSTRIDER_CONFIG`
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment (repeatable)
    #[arg(long, global = true, value_name = "SECTION.KEY=VALUE")]
    pub set: Vec<String>,
    /// When to use colour in logs and tables: auto, always or never
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto", hide_possible_values = true)]
    pub color: Color,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the relay until it receives SIGTERM or SIGINT
    Run,
    /// Create or upgrade the schema, and create the publication and slot or the polling triggers
    Init(Init),
    /// Check PostgreSQL and RabbitMQ and suggest a fix for each problem
    Doctor(Doctor),
    /// Show the messages that recent outbox rows would become, without publishing them
    Preview(Preview),
    /// Show the state of the event source, the quarantine and the running relay
    Status(Status),
    /// Show where events are, and what to do about those that have not arrived
    Find(Find),
    /// Compare the outbox with a consumer's inbox, and show the events that are missing
    Verify(Verify),
    /// Print the outcome of each event as the relay publishes it
    Tail(Tail),
    /// List, create, drop or advance replication slots
    #[command(subcommand)]
    Slot(Slot),
    /// Inspect, retry or discard events that could not be delivered
    #[command(subcommand)]
    Quarantine(Quarantine),
    /// List, send or cancel events that are not due yet
    #[command(subcommand)]
    Scheduled(Scheduled),
    /// Publish events from the outbox table again, with their original ids
    #[group(skip)]
    Replay {
        /// Cancel all unfinished replays, so that their unsent events are dropped
        #[arg(long, conflicts_with_all = ["queue", "exchange", "include_filtered", "dry_run", "id", "aggregate", "types", "since", "until", "all"])]
        cancel: bool,
        #[command(flatten)]
        args: Replay,
    },
    /// Replace a lost replication slot or polling trigger, and publish the events that were missed
    #[group(skip)]
    Recover {
        #[command(flatten)]
        args: Recover,
        #[command(flatten)]
        output: Output,
    },
    /// Inspect and maintain the inbox and the deferred messages in a consumer's database
    #[command(subcommand)]
    Inbox(Inbox),
    /// Inspect, retry or discard messages in a consumer's parking queue
    #[command(subcommand)]
    Parked(Parked),
    /// Set up the consumers that the configuration describes
    #[command(subcommand)]
    Consumers(Consumers),
    /// Create queues for a consumer
    #[command(subcommand)]
    Queue(Queue),
    /// Delete old outbox rows whose events have been delivered, and prune the described consumers' inboxes
    Prune(Prune),
    /// Remove the data of events from the outbox and the quarantine, such as that of one person
    Erase(Erase),
    /// Print the effective configuration with passwords masked
    Config {
        /// Print a commented configuration file with the default values
        #[arg(long)]
        example: bool,
        /// Print the settings that a preset applies
        #[arg(long, value_name = "NAME", conflicts_with = "example")]
        preset: Option<String>,
        /// Inspect an existing table and print a configuration for it
        #[arg(long, value_name = "NAME", conflicts_with_all = ["example", "preset"])]
        from_table: Option<postrider_postgres::TableName>,
        #[command(flatten)]
        output: Output,
    },
    /// Print a shell completion script
    Completions {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Write a man page for each command
    Man {
        /// The output directory, which is created if necessary
        #[arg(value_name = "FOLDER")]
        folder: PathBuf,
    },
    /// Print one of the SQL files, for review or for a migration tool
    Sql {
        /// The file to print. Without it, the names of all files are listed
        #[arg(value_name = "NAME", value_parser = sql_file_names())]
        name: Option<String>,
    },
}

impl Command {
    /// The value of `--older-than`, if the command deletes data by it.
    pub fn deletes_older_than(&self) -> Option<Duration> {
        match self {
            Self::Prune(Prune { older_than, .. }) | Self::Inbox(Inbox::Prune { older_than, .. }) => {
                Some(*older_than)
            }
            Self::Quarantine(Quarantine::Discard { args, .. }) => args.filter("discard").ok()?.older_than,
            Self::Scheduled(Scheduled::Cancel { filter, .. }) => filter.to_query().older_than,
            _ => None,
        }
    }
}

fn sql_file_names() -> clap::builder::PossibleValuesParser {
    postrider_postgres::SQL_FILES.iter().map(|(name, _)| *name).into()
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
pub struct Init {
    /// Print the SQL for missing or outdated objects without running it
    #[arg(long)]
    pub dry_run: bool,
    /// Create or upgrade only the inbox tables and functions, for a consumer's database
    #[arg(long, conflicts_with_all = ["wait", "no_failover", "existing"])]
    pub(crate) inbox: bool,
    /// Also create the relay, writer and operator roles, and grant their privileges
    #[arg(long, conflicts_with = "inbox")]
    pub(crate) roles: bool,
    /// Where the relay gets its events, also while it runs (default: the current source, or wal)
    #[arg(long, value_name = "wal|polling", conflicts_with = "inbox")]
    pub(crate) source: Option<Source>,
    /// What to do with rows that are already in the outbox (required if there are any, for a new relay that marks no rows)
    #[arg(long, value_name = "publish|skip")]
    pub(crate) existing: Option<Existing>,
    /// Create tables and columns although another publication will send them to its subscribers
    #[arg(long)]
    pub(crate) subscribers_ready: bool,
    /// List every table, function and grant instead of a summary
    #[arg(long)]
    pub(crate) verbose: bool,
    #[command(flatten)]
    pub(crate) creation: SlotCreation,
    #[command(flatten)]
    pub output: Output,
}

/// The values of `init --source`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Source {
    /// Read a logical replication slot
    Wal,
    /// Poll a table that triggers fill. Needs no server setting and works through a pooler
    Polling,
}

/// What `init` does with rows that were committed before the slot was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Existing {
    /// Publish them before any new event. If this is interrupted, run it again to resume
    Publish,
    /// Do not publish them, and abandon an interrupted `--existing publish`
    Skip,
}

/// Options of the commands that submit a request to the running relay.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitArgs {
    /// How long to wait for the result
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = time::seconds)]
    wait: u64,
    /// Submit the request and exit without waiting for the result
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
}

impl WaitArgs {
    /// Returns `None` for `--no-wait`.
    pub(crate) fn limit(self) -> Option<Duration> {
        (!self.no_wait).then(|| Duration::from_secs(self.wait))
    }
}

/// Options of the commands that create a slot.
#[derive(Clone, Copy, Debug, Args)]
pub struct SlotCreation {
    /// How long to wait for open transactions that block the creation of the slot
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = time::seconds)]
    wait: u64,
    /// Create the slot without the `failover` option of PostgreSQL 17 and later
    #[arg(long)]
    no_failover: bool,
}

impl SlotCreation {
    pub(crate) fn options(self) -> SlotOptions {
        SlotOptions { wait: Duration::from_secs(self.wait), failover: !self.no_failover }
    }
}

#[derive(Clone, Copy, Debug, Default, Args)]
pub struct Output {
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct Preview {
    /// How many of the most recently written rows to read from each table
    #[arg(long, value_name = "ROWS", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) limit: u32,
    /// Also print the message bodies
    #[arg(long)]
    pub(crate) payload: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct Doctor {
    #[command(flatten)]
    pub(crate) output: Output,
    /// Print the suggested fixes as a psql script, without applying them
    #[arg(long, conflicts_with = "json")]
    pub(crate) fix: bool,
}

#[derive(Debug, Subcommand)]
pub enum Slot {
    /// List the replication slots of the server
    List(Output),
    /// Create a slot and record its identity for the relay
    Create {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        #[command(flatten)]
        creation: SlotCreation,
        #[command(flatten)]
        output: Output,
    },
    /// Accept an existing slot after an upgrade, a restore or a manual change
    Adopt {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// Confirm that the slot should be used as it is
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Drop a slot, including the events it has not delivered
    Drop {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// Confirm that undelivered events may be lost
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Move a slot forward, skipping the events before the new position
    Advance {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// An LSN such as 0/16B3748, or `end` for the current end of the WAL
        #[arg(long, value_name = "LSN|end", value_parser = advance_to)]
        to: AdvanceTo,
        /// Confirm that the skipped events will not be delivered
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Delete the record and the stored events of a dropped slot, so that prune stops keeping rows for it
    Forget {
        /// The slot name (default: `postgres.slot`)
        name: Option<String>,
        /// Confirm that the events it has not delivered will not be recovered
        #[arg(long)]
        yes: bool,
    },
}

/// Parses the argument of `slot advance --to`.
fn advance_to(text: &str) -> Result<AdvanceTo, postrider_relay::LsnError> {
    if text == "end" { Ok(AdvanceTo::End) } else { text.parse().map(AdvanceTo::Lsn) }
}

/// Rejects an empty name or id, which usually comes from an unset shell variable.
fn non_empty() -> NonEmptyStringValueParser {
    NonEmptyStringValueParser::new()
}

fn amqp_name(text: &str) -> Result<String, &'static str> {
    if (1..=255).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err("expected a name of 1 to 255 bytes")
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn argument_definitions_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn valid_arguments_parse() {
        for line in [
            "run",
            "--config f run --set a.b=c",
            "init --dry-run --wait 5 --no-failover",
            "init --inbox --dry-run --json",
            "inbox list --consumer w --id E-42 --all-states --limit 5 --json",
            "inbox retry --consumer w --id E-42",
            "inbox show --consumer w --id E-42 --source shop --json",
            "inbox retry --consumer w --id E-42 --source=",
            "inbox discard --consumer w --id E-42 --source= --yes",
            "inbox list --aggregate order/1 --aggregate order/2",
            "inbox show --consumer w --aggregate order/1 --aggregate order/2 --payload",
            "inbox retry --consumer w --all",
            "inbox discard --consumer w --number 7 --yes",
            "inbox prune --older-than 30d --yes",
            "inbox prune --failed --older-than 30d --consumer w --dry-run",
            "parked list --queue q --id a --id b --limit 5 --json",
            "parked show --queue q --payload",
            "parked retry --queue q --id a --consumer w --to-queue r --json",
            "parked retry --queue q --all --by-exchange",
            "parked discard --queue q --all --yes",
            "parked discard --queue q --id a --unmarked --yes",
            "doctor --json",
            "doctor --fix",
            "status --json",
            "status --live",
            "status --watch",
            "status --watch 5 --json --color never",
            "tail",
            "--color always tail --aggregate order/42 --type placed --verdict retried --json --relay [::1]:80",
            "slot list --json",
            "slot create other --wait 1",
            "slot drop --yes",
            "slot advance --to end --yes",
            "slot advance other --to 0/16B3748",
            "quarantine list --json --all-states --limit 5",
            "quarantine list --id a --id b --aggregate order/1 --reason unrouted --older-than 7d",
            "quarantine show --position 0/16B3748/3 --payload --json",
            "quarantine retry --all --wait 5",
            "quarantine discard --all --no-wait --yes",
            "prune --older-than 7d --dry-run --json",
            "prune --older-than 7d --yes",
            "config --example",
            "completions zsh",
            "man folder",
            "init --existing publish --dry-run",
            "init --existing skip",
            "recover --dry-run --margin 10m --wait 5 --json",
            "replay --id a --id b --exchange x --json",
            "replay --aggregate order/42 --since 2026-01-01 --until 2026-02-01T00:00:00Z --dry-run",
            "replay --all --no-wait",
            "replay --queue q --type a --type b --since 1h30m --wait 5m",
            "find --aggregate order/42 --payload --limit 5 --json",
            "erase --id a --id b --yes --wait 1",
            "quarantine retry --remap --all",
            "config --preset cap --json",
        ] {
            let args = ["postrider"].into_iter().chain(line.split(' '));
            Cli::try_parse_from(args).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn invalid_arguments_exit_with_2() {
        for line in [
            "",
            "quarantine",
            "quarantine list --limit 0",
            "quarantine list --reason tired",
            "quarantine list --position 0/1",
            "quarantine retry --all --id a",
            "quarantine retry --all --wait 5 --no-wait",
            "prune",
            "prune --older-than 7d --yes --dry-run",
            "parked list",
            "parked list --queue q --limit 1001",
            "parked retry --queue q --all --id a",
            "parked retry --queue q --all --to-queue r --by-exchange",
            "inbox show --id a",
            "inbox list --consumer=",
            "inbox list --id=",
            "inbox show --consumer= --id a",
            "inbox show --consumer w --id=",
            "inbox retry --consumer= --id a",
            "inbox retry --consumer w --id=",
            "inbox discard --consumer w --id=",
            "inbox discard --id a --yes",
            "inbox discard --consumer w --yes",
            "inbox discard --consumer w --id a --all --yes",
            "inbox retry --consumer w --aggregate order",
            "inbox prune --older-than 30d --consumer=",
            "inbox prune --older-than 30d --dry-run --yes",
            "parked list --queue=",
            "parked show --queue q --id=",
            "parked retry --queue q --all --consumer=",
            "parked retry --queue q --all --to-queue=",
            "parked discard --queue q --id=",
            "doctor --fix --json",
            "slot advance",
            "slot advance --to 0",
            "init --wait 0",
            "init --existing all",
            "init --inbox --existing publish",
            "recover --margin 10",
            "replay --all --id a",
            "replay --id=",
            "replay --all --queue q --exchange x",
            "replay --all --queue=",
            "replay --cancel --type a",
            "replay --since 03.12.2026",
            "find --type=",
            "find --all --limit 0",
            "find --aggregate order",
            "erase --yes",
            "erase --id a --aggregate a/b",
            "quarantine discard --all --remap",
            "status --watch 0",
            "tail --aggregate order",
            "tail --verdict lost",
            "tail --color blue",
        ] {
            let args = ["postrider"].into_iter().chain(line.split(' '));
            assert_eq!(Cli::try_parse_from(args).expect_err(line).exit_code(), 2, "{line}");
        }
    }
}
