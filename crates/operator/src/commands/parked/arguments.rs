//! The arguments of `postrider parked`.

use clap::{Args, Subcommand};

use crate::arguments::{Output, non_empty};
use crate::selection::options::{Filters, Grammar, Part};

#[derive(Debug, Subcommand)]
pub(crate) enum Parked {
    /// List messages in a parking queue without removing them
    List {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filters<Listed>,
    },
    /// Show the properties and headers of parked messages
    Show {
        /// Print the payload as well
        #[arg(long)]
        payload: bool,
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filters<Listed>,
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
        /// Also delete messages from a queue whose name does not end in .parked
        #[arg(long)]
        unmarked: bool,
        #[command(flatten)]
        args: ActionArgs,
    },
}

/// The part of a parking queue that is read.
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// The parking queue
    #[arg(long, value_name = "NAME", value_parser = non_empty())]
    pub(crate) queue: String,
    /// The maximum number of messages to read from the head of the queue. The default is 100, or the whole queue with --all
    #[arg(long, value_name = "MESSAGES", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub(crate) limit: Option<u16>,
}

/// Arguments of the commands that remove messages from the queue.
#[derive(Debug, Args)]
pub(crate) struct ActionArgs {
    #[command(flatten)]
    pub(crate) source: Source,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) filter: Filters<Chosen>,
}

/// The messages of `list` and `show`.
#[derive(Debug)]
pub(crate) struct Listed;

impl Grammar for Listed {
    const PARTS: &'static [Part] = &[Part::Id];
}

/// The messages of `retry` and `discard`.
#[derive(Debug)]
pub(crate) struct Chosen;

impl Grammar for Chosen {
    const PARTS: &'static [Part] = &[Part::Id, Part::All];
}
