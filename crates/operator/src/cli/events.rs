//! Arguments of `postrider find`, `verify` and `erase`, and the filter that the first two share with `replay`.

use clap::{ArgGroup, Args};
use postrider_postgres::TableName;
use postrider_relay::AggregateKey;
use postrider_service::config::ConfigError;

use super::time::{Time, seconds, time};
use super::{Output, amqp_name, non_empty};

#[derive(Debug, Args)]
pub struct Find {
    /// The maximum number of events to print; the latest are chosen
    #[arg(long, value_name = "EVENTS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) limit: u32,
    /// Also print the payloads
    #[arg(long)]
    pub(crate) payload: bool,
    #[command(flatten)]
    pub(crate) output: Output,
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    pub(crate) filter: EventFilter,
}

#[derive(Debug, Default, Args)]
#[command(mut_arg("until", |until| until.help("Select events before this time (default: five minutes ago)")))]
pub struct Verify {
    /// Compare only the consumer with this name in the inbox (default: every `[[consumer]]` of the configuration)
    #[arg(long, value_name = "NAME", value_parser = non_empty())]
    pub(crate) consumer: Option<String>,
    /// Send the missing events again
    #[arg(long)]
    pub(crate) repair: bool,
    /// Has no effect, because the comparison is always strict
    #[arg(long)]
    strict: bool,
    /// Count only the consumer's messages from this source (default: all of its sources)
    #[arg(long, value_name = "SOURCE", requires = "consumer")]
    pub(crate) source: Option<String>,
    /// Expect only the events whose routing key matches this pattern, such as 'order.*' (repeatable)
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
    // Must be last: clap applies its help heading to all later arguments.
    #[command(flatten)]
    pub(crate) filter: EventFilter,
}

impl Verify {
    /// Whether an option says what a `[[consumer]]` section would.
    pub(crate) fn describes_consumer(&self) -> bool {
        !self.bind.is_empty()
            || [&self.source, &self.exchange, &self.queue, &self.inbox_url].iter().any(|it| it.is_some())
    }
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("events").required(true).multiple(true).args(["id", "aggregate"])))]
pub struct Erase {
    /// Erase the event with this id (repeatable)
    #[arg(long, value_name = "ID", value_parser = non_empty())]
    pub(crate) id: Vec<String>,
    /// Erase the events of this aggregate, such as customer/42 (repeatable)
    #[arg(long, value_name = "TYPE/ID", conflicts_with = "id")]
    pub(crate) aggregate: Vec<AggregateKey>,
    /// Erase only from this one of the outbox tables
    #[arg(long, value_name = "NAME")]
    pub(crate) table: Option<TableName>,
    /// Confirm that the events can no longer be delivered, replayed or recovered
    #[arg(long)]
    pub(crate) yes: bool,
    /// How long to wait for the relays to confirm that they have stopped the events
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = seconds)]
    pub(crate) wait: u64,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// An event must match every filter, and any one value of a repeated filter.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Filters (an event must match all of them)")]
pub(crate) struct EventFilter {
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

impl EventFilter {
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
