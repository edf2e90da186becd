//! The arguments of `postrider tail`.

use clap::Args;
use clap::builder::PossibleValuesParser;
use postrider_relay::{AggregateKey, OutcomeKind};
use postrider_service::events::Filter;

use crate::arguments::non_empty;

#[derive(Debug, Args)]
pub(crate) struct Tail {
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
