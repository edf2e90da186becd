//! Arguments of `postrider inbox`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Output, non_empty};
use crate::config::age::age;

#[derive(Debug, Subcommand)]
pub(crate) enum Inbox {
    /// List messages that failed, are being processed, or need reconciliation
    List {
        /// Only list this consumer's messages
        #[arg(long, value_name = "NAME", value_parser = non_empty())]
        consumer: Option<String>,
        /// Only list messages with this id
        #[arg(long, value_name = "MESSAGE_ID", value_parser = non_empty())]
        id: Option<String>,
        /// Include completed messages
        #[arg(long)]
        all_states: bool,
        /// The maximum number of rows to list, oldest first
        #[arg(long, value_name = "ROWS", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        output: Output,
    },
    /// Show all stored details of one message
    Show {
        #[command(flatten)]
        key: MessageKey,
        /// The message source, needed if several sources used this id
        #[arg(long, value_name = "SOURCE")]
        source: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Reset a failed or unreconciled message so that its next delivery is processed
    Retry {
        #[command(flatten)]
        key: MessageKey,
        /// The message source, if the consumer sets one
        #[arg(long, value_name = "SOURCE", default_value = "")]
        source: String,
    },
    /// Delete the row of a failed or unreconciled message that will not be delivered again
    Discard {
        #[command(flatten)]
        key: MessageKey,
        /// The message source, if the consumer sets one
        #[arg(long, value_name = "SOURCE", default_value = "")]
        source: String,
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

/// Identifies a message in the inbox, together with its source.
#[derive(Debug, Args)]
pub(crate) struct MessageKey {
    /// The consumer name
    #[arg(long, value_name = "NAME", value_parser = non_empty())]
    pub(crate) consumer: String,
    /// The message id
    #[arg(long, value_name = "MESSAGE_ID", value_parser = non_empty())]
    pub(crate) id: String,
}
