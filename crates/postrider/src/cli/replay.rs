//! Arguments of `postrider replay`.

use clap::Args;
use postrider_postgres as postgres;
use postrider_relay::AggregateKey;

use super::{Output, WaitArgs, non_empty};
use crate::config::ConfigError;

#[derive(Debug, Args)]
pub(crate) struct Replay {
    /// Publish to this exchange instead of the configured one
    #[arg(long, value_name = "NAME", value_parser = non_empty())]
    pub(crate) exchange: Option<String>,
    /// Also publish rows that do not match `outbox.only`, for example because a status column has changed
    #[arg(long)]
    pub(crate) include_filtered: bool,
    /// Count the matching events without publishing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) waiting: WaitArgs,
    #[command(flatten)]
    pub(crate) output: Output,
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    filter: Filter,
}

/// An event must match every filter, and any one value of a repeated filter.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filters (an event must match all of them)")]
struct Filter {
    /// Select by event id (repeatable)
    #[arg(long, value_name = "ID", value_parser = non_empty())]
    id: Vec<String>,
    /// Select by aggregate, such as order/42 (repeatable)
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Vec<AggregateKey>,
    /// Select events from this time on, in PostgreSQL timestamp syntax (UTC by default)
    #[arg(long, value_name = "TIME", value_parser = non_empty())]
    since: Option<String>,
    /// Select events before this time
    #[arg(long, value_name = "TIME", value_parser = non_empty())]
    until: Option<String>,
    /// Select all events in the outbox
    #[arg(long, conflicts_with_all = ["id", "aggregate", "since", "until"])]
    all: bool,
}

impl Replay {
    /// Returns the filter. Fails unless a filter or `--all` was given.
    pub(crate) fn filter(&self) -> Result<postgres::Replay, ConfigError> {
        let Filter { id, aggregate, since, until, all } = &self.filter;
        let filter = postgres::Replay {
            ids: id.clone(),
            aggregates: aggregate.clone(),
            since: since.clone(),
            until: until.clone(),
        };
        if filter == postgres::Replay::default() && !all {
            let options = "one or more of --id, --aggregate, --since and --until, or --all";
            return Err(ConfigError(format!("select events to replay: give {options}")));
        }
        Ok(filter)
    }
}
