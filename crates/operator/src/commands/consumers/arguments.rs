//! The arguments of `postrider consumers`.

use clap::{Args, Subcommand};

use crate::arguments::time::Time;
use crate::arguments::{Output, non_empty, time};

#[derive(Debug, Subcommand)]
pub(crate) enum Consumers {
    /// Create the queues, inboxes and privileges of the consumers in the configuration
    Apply(ApplyArgs),
    /// Send a consumer's queue the past events in order, and then bind it
    Start(StartArgs),
    /// Unbind a consumer that the configuration no longer describes, and delete its record
    Forget(ForgetArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// Log in to each database, or to this one, as this role, with the password from `PGPASSWORD` or `~/.pgpass` (repeatable)
    #[arg(long, value_name = "[DATABASE=]ROLE", value_parser = non_empty())]
    pub(crate) admin: Vec<String>,
    /// Let this role, and a RabbitMQ user of its name, operate the relay and the inboxes (repeatable)
    #[arg(long, value_name = "ROLE", value_parser = non_empty())]
    pub(crate) operator: Vec<String>,
    /// Say from when a consumer whose queue exists must have every event: `all`, `now` or a time. It counts only the first time (repeatable)
    #[arg(long, value_name = "NAME=TIME", value_parser = since)]
    pub(crate) since: Vec<(String, Option<Time>)>,
    /// Stop expecting a consumer's events from before this time, so that their loss is not reported (repeatable)
    #[arg(long, value_name = "NAME=TIME", value_parser = named_time)]
    pub(crate) excuse_before: Vec<(String, Time)>,
    /// How long to wait for the relay to send the last events of a removed pattern
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = time::seconds)]
    pub(crate) wait: u64,
    /// Print what would change, including the grants and permissions
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `None` stands for all retained events.
fn since(text: &str) -> Result<(String, Option<Time>), String> {
    match text.strip_suffix("=all") {
        Some(name) => Ok((name.to_owned(), None)),
        None => named_time(text).map(|(name, time)| (name, Some(time))),
    }
}

fn named_time(text: &str) -> Result<(String, Time), String> {
    let (name, time) =
        text.rsplit_once('=').ok_or("expected a consumer's name and a time, such as billing=2026-12-03")?;
    Ok((name.to_owned(), time::time(time)?))
}

#[derive(Debug, Args)]
pub(crate) struct ForgetArgs {
    /// The consumer's name
    #[arg(value_parser = non_empty())]
    pub(crate) name: String,
    /// Print what would change
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
pub(crate) struct StartArgs {
    /// The consumer's name
    #[arg(value_parser = non_empty())]
    pub(crate) name: String,
    /// Send all of the consumer's events again, because its database has been restored
    #[arg(long, group = "again")]
    pub(crate) restored: bool,
    /// Make the inbox forget the consumer's events, and send them again, so that they are handled once more
    #[arg(long, group = "again")]
    pub(crate) forget_handled: bool,
    /// Send again only the events that were written, or fell due, since this time
    #[arg(long, value_name = "TIME", value_parser = time::time, requires = "again")]
    pub(crate) since: Option<time::Time>,
    /// Fill the queue although another service or tool has created it
    #[arg(long)]
    pub(crate) existing_queue: bool,
    /// Fill the queue although a binding of another service or tool selects the same keys
    #[arg(long)]
    pub(crate) out_of_order: bool,
    /// Also send rows that do not match `outbox.only`, for example because a status column has changed
    #[arg(long)]
    pub(crate) include_filtered: bool,
    /// How long the relay or the broker may make no progress
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = time::seconds)]
    pub(crate) wait: u64,
}
