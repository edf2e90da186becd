//! The arguments of `postrider inbox`.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use postrider_config::age::age;
use postrider_relay::AggregateKey;

use crate::arguments::{Output, non_empty};

#[derive(Debug, Subcommand)]
pub(crate) enum Inbox {
    /// List messages that are deferred, failed, are being processed, or need reconciliation
    List {
        /// Only list this consumer's messages
        #[arg(long, value_name = "NAME", value_parser = non_empty())]
        consumer: Option<String>,
        /// Only list messages with this id
        #[arg(long, value_name = "MESSAGE_ID", value_parser = non_empty())]
        id: Option<String>,
        /// Only list the deferred messages of this aggregate, such as order/42 (repeatable)
        #[arg(long, value_name = "TYPE/ID")]
        aggregate: Vec<AggregateKey>,
        /// Include completed messages
        #[arg(long)]
        all_states: bool,
        /// The maximum number of rows to list: stopped messages, and then the oldest
        #[arg(long, value_name = "ROWS", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        output: Output,
    },
    /// Show all stored details of a message, or of several deferred messages
    Show {
        #[command(flatten)]
        messages: MessageSelection,
        /// The message source, needed if several sources used this id
        #[arg(long, value_name = "SOURCE")]
        source: Option<String>,
        /// Print the payload of a deferred message as well
        #[arg(long)]
        payload: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Make deferred messages due now, or reset a failed or unreconciled message so that its next delivery is processed
    Retry {
        #[command(flatten)]
        messages: MessageSelection,
        /// The message source, needed with --id if the consumer sets one
        #[arg(long, value_name = "SOURCE")]
        source: Option<String>,
    },
    /// Give up deferred messages, or delete the row of a failed or unreconciled message that will not be delivered again
    #[command(
        mut_group("messages", |group| group.required(false)),
        group(ArgGroup::new("selection").required(true).multiple(true).args(["id", "aggregate", "number", "all", "stopped"]))
    )]
    Discard {
        #[command(flatten)]
        messages: MessageSelection,
        /// The message source, needed with --id if the consumer sets one
        #[arg(long, value_name = "SOURCE")]
        source: Option<String>,
        /// Discard only the stopped messages, so that those behind them continue
        #[arg(long, conflicts_with_all = ["id", "number"])]
        stopped: bool,
        /// Record the id as discarded, also if the inbox has never seen it, so that verify accepts its loss
        #[arg(long, requires = "id", conflicts_with_all = ["aggregate", "number", "all", "stopped"])]
        remember: bool,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Delete completed rows that are older than the duplicate window
    Prune {
        /// The minimum age, such as 30d, measured back from the consumer's latest activity
        #[arg(long, value_name = "AGE", value_parser = age)]
        older_than: Duration,
        /// Only delete this consumer's rows
        #[arg(long, value_name = "NAME", value_parser = non_empty())]
        consumer: Option<String>,
        /// Delete failed rows instead, by the time they were first received
        #[arg(long)]
        failed: bool,
        /// Count the rows without deleting them
        #[arg(long, conflicts_with = "yes")]
        dry_run: bool,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
}

/// Selects a row of the inbox or deferred messages, together with their source.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("messages").required(true).args(["id", "aggregate", "number", "all"])))]
pub(crate) struct MessageSelection {
    /// The consumer name
    #[arg(long, value_name = "NAME", value_parser = non_empty())]
    pub(crate) consumer: String,
    /// Select the message with this id
    #[arg(long, value_name = "MESSAGE_ID", value_parser = non_empty())]
    pub(crate) id: Option<String>,
    /// Select the deferred messages of this aggregate, such as order/42 (repeatable)
    #[arg(long, value_name = "TYPE/ID")]
    pub(crate) aggregate: Vec<AggregateKey>,
    /// Select the deferred message with this number, such as a mismatch or a message without an id
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i64).range(1..))]
    pub(crate) number: Option<i64>,
    /// Select all deferred messages of the consumer
    #[arg(long)]
    all: bool,
}
