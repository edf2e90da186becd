//! The words of `postrider tail`, and of `postrider status --watch`.

use clap::Args;
use clap::builder::PossibleValuesParser;
use postrider_relay::{AggregateKey, Fate};

use super::{Output, named};
use crate::http::events::Filter;

#[derive(Debug, Args)]
pub(crate) struct Tail {
    /// The relay's HTTP address; default: http.listen
    #[arg(long, value_name = "ADDRESS", value_parser = named())]
    pub(crate) relay: Option<String>,
    /// Print the payload as well, read from the outbox table, as far as the row is still there
    #[arg(long)]
    pub(crate) payload: bool,
    /// Print one JSON object a line
    #[arg(long)]
    pub(crate) json: bool,
    // Last, because its heading is over all that follows.
    #[command(flatten)]
    which: Which,
}

/// Several values of one filter are alternatives; several filters must all hold.
#[derive(Debug, Args)]
#[command(next_help_heading = "Which events (several filters must all hold, of each one value)")]
struct Which {
    /// By aggregate, such as order/42; repeatable
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Vec<AggregateKey>,
    /// By the event's type; repeatable
    #[arg(long = "type", value_name = "EVENT_TYPE", value_parser = named())]
    types: Vec<String>,
    /// By what became of them; repeatable
    #[arg(long, value_name = "WORD", value_parser = PossibleValuesParser::new(Fate::WORDS))]
    verdict: Vec<String>,
}

impl Tail {
    /// Which; without a filter, every one.
    pub(crate) fn filter(&self) -> Filter {
        let Which { aggregate, types, verdict } = &self.which;
        Filter { aggregates: aggregate.clone(), types: types.clone(), verdicts: verdict.clone() }
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Status {
    /// Look again every so many seconds, until Ctrl-C
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2", value_parser = clap::value_parser!(u64).range(1..=86400))]
    pub(crate) watch: Option<u64>,
    /// Only tell, by the exit code, whether the relay of this machine lives: for health checks of containers
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub(crate) live: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
