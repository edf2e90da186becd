//! The commands of Postrider that messages suggest with an id or a name in them.

use postrider_relay::ShellCommand;

/// The events that `find` and `quarantine retry` act on.
#[derive(Clone, Copy)]
pub enum Events<'a> {
    /// By the id of the message.
    Id(&'a str),
    /// By the aggregate, as `TYPE/ID`.
    Aggregate(&'a str),
    /// By the position.
    Position(&'a str),
}

impl Events<'_> {
    fn add_to(self, command: ShellCommand) -> ShellCommand {
        match self {
            Self::Id(id) => command.option("--id", id),
            Self::Aggregate(aggregate) => command.option("--aggregate", aggregate),
            Self::Position(position) => command.option("--position", position),
        }
    }
}

/// The command that shows where the events are.
pub fn find(events: Events<'_>) -> ShellCommand {
    events.add_to(ShellCommand::new("postrider find"))
}

/// The command that retries quarantined events.
pub fn quarantine_retry(events: Events<'_>) -> ShellCommand {
    events.add_to(ShellCommand::new("postrider quarantine retry"))
}

/// The command that publishes an event again.
pub fn replay(id: &str) -> ShellCommand {
    ShellCommand::new("postrider replay").option("--id", id)
}

/// Leaves out an empty id, which no command accepts.
pub fn erase(ids: &[String]) -> ShellCommand {
    let ids = ids.iter().filter(|id| !id.is_empty());
    ids.fold(ShellCommand::new("postrider erase"), |command, id| command.option("--id", id))
}

/// The command that lets a consumer try a message again.
pub fn inbox_retry(consumer: &str, id: &str, source: &str) -> ShellCommand {
    let command = ShellCommand::new("postrider inbox retry")
        .joined_option("--consumer", consumer)
        .joined_option("--id", id);
    if source.is_empty() { command } else { command.joined_option("--source", source) }
}

/// The reader has to replace `NAME`.
pub fn bind_queue(exchange: &str, routing_key: &str) -> ShellCommand {
    ShellCommand::new("postrider queue declare NAME")
        .option("--exchange", exchange)
        .option("--bind", routing_key)
}
