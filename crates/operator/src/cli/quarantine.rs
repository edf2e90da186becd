//! Arguments of `postrider quarantine` and `postrider scheduled`.

use std::time::Duration;

use clap::{Args, Subcommand};
use postrider_postgres as postgres;
use postrider_relay::{AggregateKey, Position, Reason};
use postrider_service::config::ConfigError;
use postrider_service::config::age::age;

use super::{Output, WaitArgs};

#[derive(Debug, Subcommand)]
pub enum Quarantine {
    /// List events that are quarantined (state `parked`) or retrying (state `released`)
    List(ListArgs),
    /// Show all stored details of quarantined events
    Show {
        /// Print the payload as well
        #[arg(long)]
        payload: bool,
        #[command(flatten)]
        args: ListArgs,
    },
    /// Publish quarantined events again, followed by the later events of their aggregates
    Retry {
        /// First rebuild the messages with the current configuration, for example to correct their routing key
        #[arg(long)]
        remap: bool,
        #[command(flatten)]
        args: RequestArgs,
    },
    /// Stop a retry, and return the retrying events of those aggregates to the quarantine
    Park(RequestArgs),
    /// Discard quarantined or retrying events so that they are never published
    Discard {
        /// Confirm that consumers will not receive these events
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        args: RequestArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum Scheduled {
    /// List pending events, earliest due time first
    List {
        /// The maximum number of events to print
        #[arg(long, value_name = "EVENTS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
        limit: u64,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filter,
    },
    /// Publish pending events now, before they are due
    Send(RequestArgs),
    /// Rebuild the messages of pending events with the current configuration
    Remap {
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filter,
    },
    /// Cancel pending events so that they are never published
    Cancel {
        /// Confirm that consumers will not receive these events
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: Filter,
    },
}

/// Arguments of `list` and `show`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Include delivered and discarded events
    #[arg(long)]
    pub(crate) all_states: bool,
    /// The maximum number of events to print, in commit order
    #[arg(long, value_name = "EVENTS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: u64,
    #[command(flatten)]
    pub(crate) output: Output,
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    filter: Filter,
}

impl ListArgs {
    /// Returns the filter, which matches every event if none was given.
    pub(crate) fn filter(&self) -> postgres::Filter {
        self.filter.to_query()
    }
}

/// Arguments of `retry`, `park` and `discard`.
#[derive(Debug, Args)]
pub struct RequestArgs {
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
pub struct Filter {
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
