//! The options of the commands that decide about stored events.

use std::time::Duration;

use clap::Args;
use postrider_config::ConfigError;
use postrider_config::age::age;
use postrider_postgres as postgres;
use postrider_relay::{AggregateKey, Position, Reason};

use crate::arguments::{Output, WaitArgs};

/// Arguments of `retry`, `park` and `discard`.
#[derive(Debug, Args)]
pub(crate) struct RequestArgs {
    #[command(flatten)]
    pub(crate) waiting: WaitArgs,
    #[command(flatten)]
    pub(crate) output: Output,
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    filter: Filter,
}

impl RequestArgs {
    /// Returns the filter. Fails unless a filter or `--all` was given.
    pub(crate) fn filter(&self, action: &str) -> Result<postgres::Filter, ConfigError> {
        self.filter.required(action)
    }
}

/// An event must match every filter, and any one value of a repeated filter.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filters (an event must match all of them)")]
pub(crate) struct Filter {
    /// Select by event id (repeatable)
    #[arg(long, value_name = "MESSAGE_ID")]
    id: Vec<String>,
    /// Select by aggregate, such as order/42 (repeatable)
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Vec<AggregateKey>,
    /// Select by the reason for which an event is stored, such as unrouted or scheduled (repeatable)
    #[arg(long, value_name = "REASON", value_parser = reason)]
    reason: Vec<Reason>,
    /// Select events that have been stored for longer than this, such as 7d, 12h, 30m or 45s
    #[arg(long, value_name = "AGE", value_parser = age)]
    older_than: Option<Duration>,
    /// Select by position, such as 0/16B3748/3 (repeatable)
    #[arg(long, value_name = "POSITION")]
    position: Vec<Position>,
    /// Select all events
    #[arg(long, conflicts_with_all = ["id", "aggregate", "reason", "older_than", "position"])]
    all: bool,
}

impl Filter {
    /// Like [`Self::to_query`], but fails unless a filter or `--all` was given.
    pub(crate) fn required(&self, action: &str) -> Result<postgres::Filter, ConfigError> {
        let filter = self.to_query();
        if filter.is_everything() && !self.all {
            return Err(ConfigError(format!(
                "select events to {action}: give one or more of --id, --aggregate, --reason, --older-than \
                 and --position, or --all"
            )));
        }
        Ok(filter)
    }

    pub(crate) fn to_query(&self) -> postgres::Filter {
        postgres::Filter {
            ids: self.id.clone(),
            aggregates: self.aggregate.clone(),
            reasons: self.reason.clone(),
            older_than: self.older_than,
            positions: self.position.clone(),
        }
    }
}

fn reason(text: &str) -> Result<Reason, String> {
    let found = Reason::ALL.into_iter().find(|reason| reason.as_str() == text);
    let names = || Reason::ALL.map(Reason::as_str).join(", ");
    found.ok_or_else(|| format!("expected one of {}", names()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_can_be_parsed() {
        for known in Reason::ALL {
            assert_eq!(reason(known.as_str()), Ok(known));
        }
        assert!(reason("Unrouted").is_err_and(|names| names.contains("unrouted, nacked")));
    }
}
