//! The arguments of `postrider verify`.

use clap::Args;

use crate::arguments::{Output, amqp_name, non_empty};
use crate::selection::options::{Filters, OutboxEvents};

#[derive(Debug, Args)]
#[command(mut_arg("until", |until| until.help("Select events before this time (default: five minutes ago)")))]
pub(crate) struct Verify {
    /// Compare only the consumer with this name in the inbox (default: every `[[consumer]]` of the configuration)
    #[arg(long, value_name = "NAME", value_parser = non_empty())]
    pub(crate) consumer: Option<String>,
    /// Send the missing events again
    #[arg(long)]
    pub(crate) repair: bool,
    /// Also send a missing event if the consumer has a later one of its aggregate
    #[arg(long, requires = "repair")]
    pub(crate) out_of_order: bool,
    /// Count only the consumer's messages from this source (default: all of its sources)
    #[arg(long, value_name = "SOURCE", requires = "consumer")]
    pub(crate) source: Option<String>,
    /// Expect only the events whose routing key matches this pattern, such as 'order.#' (repeatable)
    #[arg(long, value_name = "PATTERN", requires = "consumer")]
    pub(crate) bind: Vec<String>,
    /// Expect only the events of this exchange, to which the consumer's queue is bound (default: those of any exchange)
    #[arg(long, value_name = "NAME", value_parser = non_empty(), requires = "consumer")]
    pub(crate) exchange: Option<String>,
    /// The consumer's queue, to show its length and, with --bind, to replay only to it
    #[arg(long, value_name = "NAME", value_parser = amqp_name, requires = "consumer")]
    pub(crate) queue: Option<String>,
    /// The consumer's database (default: `POSTRIDER_INBOX_URL`, or else that of the outbox)
    #[arg(long, value_name = "URL", value_parser = non_empty(), requires = "consumer")]
    pub(crate) inbox_url: Option<String>,
    /// The maximum number of missing events to print; the latest are chosen
    #[arg(long, value_name = "EVENTS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) limit: u32,
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) filter: Filters<OutboxEvents>,
}

impl Verify {
    /// Whether an option says what a `[[consumer]]` section would.
    pub(crate) fn describes_consumer(&self) -> bool {
        !self.bind.is_empty()
            || [&self.source, &self.exchange, &self.queue, &self.inbox_url].iter().any(|it| it.is_some())
    }
}
