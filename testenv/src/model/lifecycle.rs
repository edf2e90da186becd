//! The states of an event, and what each command does to an event in each state. `docs/event-lifecycle.md` has the
//! same table.

/// The state of an event, or of a replayed copy of it, for one relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    /// Committed, but not read by the relay.
    Unread,
    Outstanding,
    Spilled,
    Scheduled,
    Quarantined,
    Retrying,
    Delivered,
    Discarded,
    Cancelled,
    Erased,
    /// In a gap, so that only a recovery can send it.
    Missed,
    /// Older than the relay, or given up by an operator.
    Skipped,
    /// Excluded by `outbox.only`.
    Filtered,
    /// Published without reaching a queue: an unroutable copy of a replay, or under `unrouted = "accept"`.
    Dropped,
}

/// A command that changes the state of the events that it selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Retry,
    Park,
    Discard,
    Send,
    Cancel,
    Erase,
}

impl State {
    /// The state that `command` leads to, or `None` if the command does not apply to this state.
    pub(super) fn after(self, command: Command) -> Option<Self> {
        match (command, self) {
            (Command::Retry, Self::Quarantined) | (Command::Send, Self::Scheduled) => Some(Self::Retrying),
            (Command::Park, Self::Retrying) => Some(Self::Quarantined),
            (Command::Discard, Self::Quarantined | Self::Retrying) => Some(Self::Discarded),
            (Command::Cancel, Self::Scheduled) => Some(Self::Cancelled),
            (Command::Erase, Self::Erased) => None,
            (Command::Erase, _) => Some(Self::Erased),
            _ => None,
        }
    }

    /// Whether `replay` makes a copy of an event in this state.
    pub(super) fn is_replayable(self) -> bool {
        !matches!(self, Self::Cancelled | Self::Erased)
    }

    /// Whether `prune` keeps the outbox row of an event in this state.
    pub(super) fn keeps_row(self) -> bool {
        matches!(
            self,
            Self::Unread
                | Self::Outstanding
                | Self::Missed
                | Self::Spilled
                | Self::Quarantined
                | Self::Retrying
        )
    }

    /// Whether the relay has read the event and has yet to deliver it.
    pub(super) fn is_undelivered(self) -> bool {
        matches!(
            self,
            Self::Outstanding | Self::Spilled | Self::Scheduled | Self::Quarantined | Self::Retrying
        )
    }

    /// Whether the event is undelivered and has a row in `postrider.quarantine`.
    pub(super) fn is_stored(self) -> bool {
        self.is_undelivered() && self != Self::Outstanding
    }

    /// The state that `find` prints if the relay is running and has acknowledged all that it can.
    pub(super) fn found_as(self) -> &'static str {
        match self {
            Self::Unread | Self::Outstanding => "pending",
            Self::Spilled => "waiting",
            Self::Scheduled => "scheduled",
            Self::Quarantined | Self::Retrying => "quarantined",
            Self::Delivered | Self::Dropped => "delivered",
            Self::Discarded | Self::Erased => "discarded",
            Self::Cancelled => "cancelled",
            Self::Missed | Self::Skipped => "unknown",
            Self::Filtered => "filtered",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/event-lifecycle.md");

    const COMMANDS: [(&str, Command); 6] = [
        ("`quarantine retry`", Command::Retry),
        ("`quarantine park`", Command::Park),
        ("`quarantine discard`", Command::Discard),
        ("`scheduled send`", Command::Send),
        ("`scheduled cancel`", Command::Cancel),
        ("`erase`", Command::Erase),
    ];

    fn name(state: State) -> String {
        format!("{state:?}").to_lowercase()
    }

    fn row(state: State) -> Vec<String> {
        let mut cells = vec![name(state), format!("`{}`", state.found_as())];
        cells.extend(COMMANDS.map(|(_, command)| match state.after(command) {
            // The manual has its own word for an erased event that leaves no row behind.
            Some(State::Erased) if matches!(state, State::Unread | State::Outstanding) => {
                "dropped".to_owned()
            }
            after => after.map_or_default(name),
        }));
        let replay = if state == State::Discarded { "sends a copy with `--id`" } else { "sends a copy" };
        cells.push(if state.is_replayable() { replay } else { "" }.to_owned());
        cells.push(
            if state.keeps_row() || state == State::Erased { "" } else { "deletes the row" }.to_owned(),
        );
        cells
    }

    #[test]
    fn the_manual_has_the_same_table_of_states_and_commands() {
        use State::{
            Cancelled, Delivered, Discarded, Erased, Outstanding, Quarantined, Retrying, Scheduled, Spilled,
            Unread,
        };
        let page = std::fs::read_to_string(PAGE).unwrap();
        let section = page.split("\n## ").find(|text| text.starts_with("States and commands\n")).unwrap();
        let lines = section.lines().filter(|line| line.starts_with('|') && !line.starts_with("| ---"));
        let table: Vec<Vec<_>> =
            lines.map(|line| line[1..line.len() - 1].split('|').map(str::trim).collect()).collect();
        let mut header = vec!["State", "`find` prints"];
        header.extend(COMMANDS.map(|(title, _)| title));
        header.extend(["`replay`", "`prune`"]);
        assert_eq!(table[0], header);
        let states = [
            Unread,
            Outstanding,
            Spilled,
            Scheduled,
            Quarantined,
            Retrying,
            Delivered,
            Discarded,
            Cancelled,
            Erased,
        ];
        assert_eq!(table[1..], states.map(row));
    }
}
