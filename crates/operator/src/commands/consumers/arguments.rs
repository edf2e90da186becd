//! The arguments of `postrider consumers`.

use clap::{Args, Subcommand};

use crate::arguments::{non_empty, time};

#[derive(Debug, Subcommand)]
pub(crate) enum Consumers {
    /// Create the queues, inboxes and privileges of the consumers in the configuration
    Apply(ApplyArgs),
    /// Create a new consumer's queue, send it the retained events, and then bind it
    Start(StartArgs),
    /// Delete the record of a consumer that the configuration no longer describes
    Forget {
        /// The consumer's name
        #[arg(value_parser = non_empty())]
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// Log in to each database as this administrator, with the password from `PGPASSWORD` or `~/.pgpass`
    #[arg(long, value_name = "ROLE", value_parser = non_empty())]
    pub(crate) admin: Option<String>,
    /// Let this role operate the relay and the consumers' inboxes (repeatable)
    #[arg(long, value_name = "ROLE", value_parser = non_empty())]
    pub(crate) operator: Vec<String>,
    /// Print what would be done, including the grants and permissions
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// The consumer's name
    #[arg(value_parser = non_empty())]
    pub(crate) name: String,
    /// Also send rows that do not match `outbox.only`, for example because a status column has changed
    #[arg(long)]
    pub(crate) include_filtered: bool,
    /// How long the relay or the broker may make no progress
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = time::seconds)]
    pub(crate) wait: u64,
}
