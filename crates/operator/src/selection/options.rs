//! The options that select events.

use clap::Args;
use postrider_config::ConfigError;
use postrider_postgres::TableName;
use postrider_relay::AggregateKey;

use crate::arguments::non_empty;
use crate::arguments::time::{Time, time};

/// An event must match every filter, and any one value of a repeated filter.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filters (an event must match all of them)")]
pub(crate) struct Selector {
    /// Select by event id (repeatable)
    #[arg(long, value_name = "ID", value_parser = non_empty())]
    pub(crate) id: Vec<String>,
    /// Select by aggregate, such as order/42 (repeatable)
    #[arg(long, value_name = "TYPE/ID")]
    pub(crate) aggregate: Vec<AggregateKey>,
    /// Select by event type, such as placed (repeatable)
    #[arg(long = "type", value_name = "EVENT_TYPE", value_parser = non_empty())]
    pub(crate) types: Vec<String>,
    /// Select events from this time on, such as 2h, yesterday or '2026-12-03 10:00 +02:00' (UTC by default)
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) since: Option<Time>,
    /// Select events before this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) until: Option<Time>,
    /// Select only from this one of the outbox tables
    #[arg(long, value_name = "NAME")]
    pub(crate) table: Option<TableName>,
    /// Select all events in the outbox
    #[arg(long, conflicts_with_all = ["id", "aggregate", "types", "since", "until"])]
    all: bool,
}

impl Selector {
    /// Fails unless a filter or `--all` was given.
    pub(crate) fn require(&self, action: &str) -> Result<(), ConfigError> {
        let Self { id, aggregate, types, since, until, all, .. } = self;
        if id.len() + aggregate.len() + types.len() > 0 || since.is_some() || until.is_some() || *all {
            return Ok(());
        }
        let options = "one or more of --id, --aggregate, --type, --since and --until, or --all";
        Err(ConfigError(format!("select events to {action}: give {options}")))
    }
}
