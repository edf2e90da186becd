//! The words of `postrider quarantine`.

use std::time::Duration;

use clap::{Args, Subcommand};
use postrider_postgres as postgres;
use postrider_relay::{AggregateKey, Position, Reason};

use super::{Output, Waiting};
use crate::config::ConfigError;
use crate::config::age::age;

#[derive(Debug, Subcommand)]
pub(crate) enum Quarantine {
    /// List the events that are parked, or released and being sent
    List(Look),
    /// Show events in full, without their payload unless it is asked for
    Show {
        /// Print the payload as well
        #[arg(long)]
        payload: bool,
        #[command(flatten)]
        look: Look,
    },
    /// Ask the relay to send parked events, each with its aggregate's events that wait behind it
    Retry(Ask),
    /// Ask the relay to stop sending events that are released: they are parked again, with their aggregates'
    Park(Ask),
    /// Ask the relay never to send events that are parked or released: they are lost to the consumers
    Discard {
        /// Do it
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        ask: Ask,
    },
}

/// Which events are looked at, and how.
#[derive(Debug, Args)]
pub(crate) struct Look {
    /// Delivered and discarded events as well
    #[arg(long)]
    pub(crate) all_states: bool,
    /// At most so many events, the lowest positions first
    #[arg(long, value_name = "EVENTS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: u64,
    #[command(flatten)]
    pub(crate) output: Output,
    // Last, because its heading is over all that follows.
    #[command(flatten)]
    filter: Filter,
}

impl Look {
    /// Which; without a filter, every one.
    pub(crate) fn filter(&self) -> postgres::Filter {
        self.filter.meaning()
    }
}

/// Which events are meant, and how long to wait for the relay.
#[derive(Debug, Args)]
pub(crate) struct Ask {
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[command(flatten)]
    pub(crate) output: Output,
    // Last, because its heading is over all that follows.
    #[command(flatten)]
    filter: Filter,
}

impl Ask {
    /// Which. That it is every one has to be said.
    pub(crate) fn filter(&self, doing: &str) -> Result<postgres::Filter, ConfigError> {
        let filter = self.filter.meaning();
        if filter.is_everything() && !self.filter.all {
            return Err(ConfigError(format!(
                "see what to {doing}: give one or more of --id, --aggregate, --reason, --older-than and \
                 --position, or --all"
            )));
        }
        Ok(filter)
    }
}

/// Several values of one filter are alternatives; several filters must all hold.
#[derive(Debug, Args)]
#[command(next_help_heading = "Which events (several filters must all hold, of each one value)")]
struct Filter {
    /// By the event's id; repeatable
    #[arg(long, value_name = "MESSAGE_ID")]
    id: Vec<String>,
    /// By aggregate, such as order/42; repeatable
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Vec<AggregateKey>,
    /// By reason, such as unrouted; repeatable
    #[arg(long, value_name = "WORD", value_parser = reason)]
    reason: Vec<Reason>,
    /// Parked for longer than this, such as 7d, 12h, 30m or 45s
    #[arg(long, value_name = "AGE", value_parser = age)]
    older_than: Option<Duration>,
    /// By position, such as 0/16B3748/3; repeatable
    #[arg(long, value_name = "POSITION")]
    position: Vec<Position>,
    /// Every event
    #[arg(long, conflicts_with_all = ["id", "aggregate", "reason", "older_than", "position"])]
    all: bool,
}

impl Filter {
    fn meaning(&self) -> postgres::Filter {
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
    let words = || Reason::ALL.map(Reason::as_str).join(", ");
    found.ok_or_else(|| format!("expected one of {}", words()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_is_a_word() {
        for known in Reason::ALL {
            assert_eq!(reason(known.as_str()), Ok(known));
        }
        assert!(reason("Unrouted").is_err_and(|words| words.contains("unrouted, nacked")));
    }
}
