//! The arguments of `postrider queue`.

use clap::{Args, Subcommand};

use crate::arguments::{Output, amqp_name, non_empty};

#[derive(Debug, Subcommand)]
pub(crate) enum Queue {
    /// Create a quorum queue that keeps events in order and never drops them, with its parking queue and bindings
    Declare(DeclareArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DeclareArgs {
    /// The queue's name
    #[arg(value_parser = non_empty())]
    pub(crate) name: String,
    /// Receive the events whose routing key matches this pattern, such as 'order.#' or '#' (repeatable)
    #[arg(long, value_name = "PATTERN", required = true)]
    pub(crate) bind: Vec<String>,
    /// Bind to this exchange instead of `rabbitmq.exchange`
    #[arg(long, value_name = "NAME", value_parser = amqp_name)]
    pub(crate) exchange: Option<String>,
    /// Spread aggregates over the queues NAME.0 to NAME.(N-1); needs the consistent-hash exchange plugin
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) partitions: Option<u16>,
    /// Partition by this header instead of `aggregate_id`
    #[arg(long, value_name = "HEADER", requires = "partitions", value_parser = non_empty())]
    pub(crate) hash_header: Option<String>,
    /// Check for conflicts and list what is missing, without creating anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
