//! The commands of Postrider that messages suggest with an id or a name in them.

use postrider_relay::internal::ShellCommand;

/// The events that `find` and `quarantine retry` act on.
#[derive(Clone, Copy)]
pub(crate) enum Events<'a> {
    Id(&'a str),
    Aggregate(&'a str),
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

pub(crate) fn find(events: Events<'_>) -> ShellCommand {
    events.add_to(ShellCommand::new("postrider find"))
}

pub(crate) fn quarantine_retry(events: Events<'_>) -> ShellCommand {
    events.add_to(ShellCommand::new("postrider quarantine retry"))
}

pub(crate) fn replay(id: &str) -> ShellCommand {
    ShellCommand::new("postrider replay").option("--id", id)
}

/// Leaves out an empty id, which no command accepts.
pub(crate) fn erase(ids: &[String]) -> ShellCommand {
    let ids = ids.iter().filter(|id| !id.is_empty());
    ids.fold(ShellCommand::new("postrider erase"), |command, id| command.option("--id", id))
}

pub(crate) fn inbox_retry(consumer: &str, id: &str, source: &str) -> ShellCommand {
    let command = ShellCommand::new("postrider inbox retry")
        .joined_option("--consumer", consumer)
        .joined_option("--id", id);
    if source.is_empty() { command } else { command.joined_option("--source", source) }
}

/// The reader has to replace `NAME`.
pub(crate) fn bind_queue(exchange: &str, routing_key: &str) -> ShellCommand {
    ShellCommand::new("postrider queue declare NAME")
        .option("--exchange", exchange)
        .option("--bind", routing_key)
}
