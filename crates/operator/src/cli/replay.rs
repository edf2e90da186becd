//! Arguments of `postrider replay`.

use clap::Args;

use super::events::EventFilter;
use super::{Output, WaitArgs, amqp_name};
use crate::queries::replay::ReplayTo;

#[derive(Debug, Args)]
pub struct Replay {
    /// Publish to this queue only, whatever its bindings
    #[arg(long, value_name = "NAME", value_parser = amqp_name, conflicts_with = "exchange")]
    pub(crate) queue: Option<String>,
    /// Publish to this exchange instead of the configured one
    #[arg(long, value_name = "NAME", value_parser = amqp_name)]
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
    pub output: Output,
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    pub(crate) filter: EventFilter,
}

impl Replay {
    pub(crate) fn destination(&self) -> ReplayTo<'_> {
        match (&self.queue, &self.exchange) {
            (Some(queue), _) => ReplayTo::Queue(queue),
            (None, Some(exchange)) => ReplayTo::Exchange(exchange),
            (None, None) => ReplayTo::OwnRoute,
        }
    }
}
