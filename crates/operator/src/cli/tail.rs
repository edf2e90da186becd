//! Arguments of `postrider tail` and `postrider status`.

use clap::Args;
use clap::builder::PossibleValuesParser;
use postrider_relay::{AggregateKey, OutcomeKind};
use postrider_service::events::Filter;

use super::{Output, non_empty};

#[derive(Debug, Args)]
pub struct Tail {
    /// The relay's HTTP address (default: `http.listen`)
    #[arg(long, value_name = "ADDRESS", value_parser = non_empty())]
    pub(crate) relay: Option<String>,
    /// Also print the payload, if its row is still in the outbox table
    #[arg(long)]
    pub(crate) payload: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    selection: Selection,
}

/// An event must match every filter, and any one value of a repeated filter.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filters (an event must match all of them)")]
struct Selection {
    /// Select by aggregate, such as order/42 (repeatable)
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Vec<AggregateKey>,
    /// Select by event type (repeatable)
    #[arg(long = "type", value_name = "EVENT_TYPE", value_parser = non_empty())]
    types: Vec<String>,
    /// Select by outcome (repeatable)
    #[arg(long, value_name = "VERDICT", value_parser = PossibleValuesParser::new(OutcomeKind::WORDS))]
    verdict: Vec<String>,
}

impl Tail {
    /// Returns the filter, which matches every event if none was given.
    pub(crate) fn filter(&self) -> Filter {
        let Selection { aggregate, types, verdict } = &self.selection;
        Filter { aggregates: aggregate.clone(), types: types.clone(), verdicts: verdict.clone() }
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub struct Status {
    /// Refresh until interrupted, every 2 seconds unless an interval is given
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2", value_parser = super::time::seconds)]
    pub(crate) watch: Option<u64>,
    /// Only check that the relay is alive and set the exit code, for container health checks
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub live: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}
