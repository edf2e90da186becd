//! The words of `postrider replay` and `postrider recover`.

use std::time::Duration;

use clap::Args;
use postrider_postgres as postgres;
use postrider_relay::AggregateKey;

use super::{Creation, Output, Waiting, named};
use crate::config::ConfigError;
use crate::config::age::age;

#[derive(Debug, Args)]
pub(crate) struct Replay {
    /// Send them to this exchange instead of their own
    #[arg(long, value_name = "NAME", value_parser = named())]
    pub(crate) exchange: Option<String>,
    /// Only say how many events are meant
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[command(flatten)]
    pub(crate) output: Output,
    // Last, because its heading is over all that follows.
    #[command(flatten)]
    filter: Filter,
}

/// Several values of one filter are alternatives; several filters must all hold.
#[derive(Debug, Args)]
#[command(next_help_heading = "Which events (several filters must all hold, of each one value)")]
struct Filter {
    /// By the event's id; repeatable
    #[arg(long, value_name = "ID", value_parser = named())]
    id: Vec<String>,
    /// By aggregate, such as order/42; repeatable
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Vec<AggregateKey>,
    /// From this time on, as Postgres reads it; without an offset it is UTC
    #[arg(long, value_name = "TIME", value_parser = named())]
    since: Option<String>,
    /// Before this time
    #[arg(long, value_name = "TIME", value_parser = named())]
    until: Option<String>,
    /// Every event that is in the outbox
    #[arg(long, conflicts_with_all = ["id", "aggregate", "since", "until"])]
    all: bool,
}

impl Replay {
    /// Which events. That it is every one has to be said.
    pub(crate) fn meaning(&self) -> Result<postgres::Replay, ConfigError> {
        let Filter { id, aggregate, since, until, all } = &self.filter;
        let meaning = postgres::Replay {
            ids: id.clone(),
            aggregates: aggregate.clone(),
            since: since.clone(),
            until: until.clone(),
        };
        if meaning == postgres::Replay::default() && !all {
            return Err(ConfigError(
                "see what to send again: give one or more of --id, --aggregate, --since and --until, or --all"
                    .to_owned(),
            ));
        }
        Ok(meaning)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// Only say what is found, and how many events would be sent
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Where only the events' times tell what was delivered: send those of so long before again
    #[arg(long, value_name = "AGE", default_value = "1h", value_parser = age)]
    pub(crate) margin: Duration,
    #[command(flatten)]
    pub(crate) creation: Creation,
}
