//! The options and the parsers of values that several commands have.

pub(crate) mod time;

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use postrider_postgres::SlotOptions;

/// Options of the commands that submit a request to the running relay.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitArgs {
    /// How long to wait for the result
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = time::seconds)]
    wait: u64,
    /// Submit the request and exit without waiting for the result
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
}

impl WaitArgs {
    /// Returns `None` for `--no-wait`.
    pub(crate) fn limit(self) -> Option<Duration> {
        (!self.no_wait).then(|| Duration::from_secs(self.wait))
    }
}

/// Options of the commands that create a slot.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct SlotCreation {
    /// How long to wait for open transactions that block the creation of the slot
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = time::seconds)]
    wait: u64,
    /// Create the slot without the `failover` option of PostgreSQL 17 and later
    #[arg(long)]
    no_failover: bool,
}

impl SlotCreation {
    pub(crate) fn options(self) -> SlotOptions {
        SlotOptions { wait: Duration::from_secs(self.wait), failover: !self.no_failover }
    }
}

#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct Output {
    /// Print the result as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Rejects an empty name or id, which usually comes from an unset shell variable.
pub(crate) fn non_empty() -> NonEmptyStringValueParser {
    NonEmptyStringValueParser::new()
}

pub(crate) fn amqp_name(text: &str) -> Result<String, &'static str> {
    if (1..=255).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err("expected a name of 1 to 255 bytes")
    }
}
