//! The arguments of `postrider parked`.

use clap::{Args, Subcommand};
use postrider_config::ConfigError;

use crate::arguments::{Output, non_empty};

#[derive(Debug, Subcommand)]
pub(crate) enum Parked {
    /// List messages in a parking queue without removing them
    List {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        output: Output,
    },
    /// Show the properties and headers of parked messages
    Show {
        /// Print the payload as well
        #[arg(long)]
        payload: bool,
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        output: Output,
    },
    /// Send parked messages back to their original queue, with their original ids
    Retry {
        /// Reset the attempt count of these messages in this consumer's inbox
        #[arg(long, value_name = "NAME", value_parser = non_empty())]
        consumer: Option<String>,
        /// Send the messages to this queue instead
        #[arg(long, value_name = "NAME", value_parser = non_empty(), conflicts_with = "by_exchange")]
        to_queue: Option<String>,
        /// Publish with the original exchange and routing key, which reaches every bound queue
        #[arg(long)]
        by_exchange: bool,
        #[command(flatten)]
        args: ActionArgs,
    },
    /// Permanently delete parked messages
    Discard {
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
        /// Also delete messages without an `inbox_parked_reason` header
        #[arg(long)]
        unmarked: bool,
        #[command(flatten)]
        args: ActionArgs,
    },
}

/// Selects messages from a parking queue.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The parking queue
    #[arg(long, value_name = "NAME", value_parser = non_empty())]
    pub(crate) queue: String,
    /// Select the message with this id (repeatable)
    #[arg(long, value_name = "MESSAGE_ID", value_parser = non_empty())]
    pub(crate) id: Vec<String>,
    /// The maximum number of messages to read from the head of the queue. The default is 100, or the whole queue with --all
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub(crate) limit: Option<u16>,
}

/// Arguments of the commands that remove messages from the queue.
#[derive(Debug, Args)]
pub(crate) struct ActionArgs {
    #[command(flatten)]
    selection: Selection,
    /// Select all messages
    #[arg(long, conflicts_with = "id")]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}

impl ActionArgs {
    /// Returns the selection. Fails unless `--id` or `--all` was given.
    pub(crate) fn selection(&self, action: &str) -> Result<&Selection, ConfigError> {
        if self.selection.id.is_empty() && !self.all {
            return Err(ConfigError(format!("select messages to {action}: give one or more --id, or --all")));
        }
        Ok(&self.selection)
    }
}
