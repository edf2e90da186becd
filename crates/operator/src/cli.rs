//! The list of commands. Its doc comments, and those in each command's `arguments.rs`, are the `--help` text and the source of `docs/cli.md`.

mod comparison;
pub(crate) mod dispatch;
mod examples;
mod relay_choice;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use clap_complete::Shell;
use postrider_terminal::color::Color;

use crate::commands::config::arguments::ConfigArgs;
use crate::commands::consumers::arguments::Consumers;
use crate::commands::doctor::arguments::Doctor;
use crate::commands::erase::arguments::Erase;
use crate::commands::find::arguments::Find;
use crate::commands::identity::arguments::IdentityCommand;
use crate::commands::inbox::arguments::Inbox;
use crate::commands::init::arguments::Init;
use crate::commands::parked::arguments::Parked;
use crate::commands::preview::arguments::Preview;
use crate::commands::prune::arguments::Prune;
use crate::commands::quarantine::arguments::Quarantine;
use crate::commands::queue::arguments::Queue;
use crate::commands::recover::arguments::Recover;
use crate::commands::replay::arguments::Replay;
use crate::commands::scheduled::arguments::Scheduled;
use crate::commands::slot::arguments::SlotCommand;
use crate::commands::sql::sql_file_names;
use crate::commands::status::arguments::Status;
use crate::commands::tail::arguments::Tail;
use crate::commands::verify::arguments::Verify;

/// Publishes events from a PostgreSQL outbox table to RabbitMQ
#[derive(Debug, Parser)]
#[command(name = "postrider", version = env!("VERSION_WITH_COMMIT"))]
#[command(max_term_width = 100, mut_subcommands = examples::add)]
pub struct Cli {
    /// Read the configuration from this file instead of `POSTRIDER_CONFIG`
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment (repeatable)
    #[arg(long, global = true, value_name = "SECTION.KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Act although this setting differs from the one that the database records (repeatable)
    #[arg(long, global = true, value_name = "SECTION.KEY", value_delimiter = ',')]
    pub(crate) accept_difference: Vec<String>,
    /// When to use colour in logs and tables: auto, always or never
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto", hide_possible_values = true)]
    pub(crate) color: Color,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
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
    Slot(SlotCommand),
    /// Inspect, retry or discard events that could not be delivered
    #[command(subcommand)]
    Quarantine(Quarantine),
    /// List, send or cancel events that are not due yet
    #[command(subcommand)]
    Scheduled(Scheduled),
    /// Publish events from the outbox table again, with their original ids
    Replay(Replay),
    /// Replace a lost replication slot or polling trigger, and publish the events that were missed
    Recover(Recover),
    /// Show or change what the database belongs to, after a copy, a restore or a move
    #[command(subcommand)]
    Identity(IdentityCommand),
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
    Config(ConfigArgs),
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
    pub(crate) fn deletes_older_than(&self) -> Option<Duration> {
        match self {
            Self::Prune(Prune { older_than, .. }) | Self::Inbox(Inbox::Prune { older_than, .. }) => {
                Some(*older_than)
            }
            Self::Quarantine(Quarantine::Discard { args, .. }) => args.filter.older_than,
            Self::Scheduled(Scheduled::Cancel { filter, .. }) => filter.older_than,
            _ => None,
        }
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
            "quarantine retry --type placed --since 2h --until 1h",
            "inbox retry --consumer w --id a --id b",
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
            "quarantine discard --all --type a",
            "scheduled cancel --since 1h",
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
