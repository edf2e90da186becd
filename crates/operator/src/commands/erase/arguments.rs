//! The arguments of `postrider erase`.

use clap::{ArgGroup, Args};
use postrider_postgres::TableName;
use postrider_relay::AggregateKey;

use crate::arguments::time::seconds;
use crate::arguments::{Output, non_empty};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("events").required(true).multiple(true).args(["id", "aggregate"])))]
pub(crate) struct Erase {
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
