//! The one set of options that selects events and messages. Each command offers the parts that apply to it.

use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use postrider_config::ConfigError;
use postrider_config::age::age;
use postrider_postgres::TableName;
use postrider_relay::{AggregateKey, OutcomeKind, Position, Reason};

use crate::arguments::non_empty;
use crate::arguments::time::{Time, time};

const HEADING: &str = "Filters (all of them must match)";

/// One option of the selector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Id,
    Aggregate,
    Type,
    Since,
    Until,
    Reason,
    OlderThan,
    Position,
    Number,
    Verdict,
    Table,
    All,
}

impl Part {
    /// The option without its dashes. This is also its id for clap.
    fn name(self) -> &'static str {
        match self {
            Self::Id => "id",
            Self::Aggregate => "aggregate",
            Self::Type => "type",
            Self::Since => "since",
            Self::Until => "until",
            Self::Reason => "reason",
            Self::OlderThan => "older-than",
            Self::Position => "position",
            Self::Number => "number",
            Self::Verdict => "verdict",
            Self::Table => "table",
            Self::All => "all",
        }
    }

    fn argument(self, offered: &[Self]) -> Arg {
        let option = Arg::new(self.name()).long(self.name()).help_heading(HEADING);
        let single = |value: &'static str, help: &'static str| option.clone().value_name(value).help(help);
        let repeated = |value, help: &str| {
            single(value, "").action(ArgAction::Append).help(format!("{help} (repeatable)"))
        };
        match self {
            Self::Id => repeated("ID", "Select by id").value_parser(non_empty()),
            Self::Aggregate => {
                repeated("TYPE/ID", "Select by aggregate, such as order/42").value_parser(value_parser!(AggregateKey))
            }
            Self::Type => repeated("EVENT_TYPE", "Select by event type, such as placed").value_parser(non_empty()),
            Self::Since => single(
                "TIME",
                "Select events from this time on, such as 2h, yesterday or '2026-12-03 10:00 +02:00' (UTC by default)",
            )
            .value_parser(time),
            Self::Until => single("TIME", "Select events before this time").value_parser(time),
            Self::Reason => {
                repeated("REASON", "Select by the reason for which an event is stored, such as unrouted or scheduled")
                    .value_parser(reason)
            }
            Self::OlderThan => {
                single("AGE", "Select events that have been stored for longer than this, such as 7d, 12h, 30m or 45s")
                    .value_parser(age)
            }
            Self::Position => {
                repeated("POSITION", "Select by position, such as 0/16B3748/3").value_parser(value_parser!(Position))
            }
            Self::Number => {
                single("NUMBER", "Select the deferred message with this number, such as a mismatch or a message without an id")
                    .value_parser(value_parser!(i64).range(1..))
            }
            Self::Verdict => {
                repeated("VERDICT", "Select by outcome").value_parser(PossibleValuesParser::new(OutcomeKind::WORDS))
            }
            Self::Table => {
                single("NAME", "Select only from this one of the outbox tables").value_parser(value_parser!(TableName))
            }
            Self::All => option.help("Select everything").action(ArgAction::SetTrue).conflicts_with_all(criteria(offered)),
        }
    }
}

/// The names of the parts that make a selection, so that `--all` is not needed.
fn criteria(offered: &[Part]) -> impl Iterator<Item = &'static str> {
    offered.iter().filter(|part| !matches!(part, Part::Table | Part::All)).map(|part| part.name())
}

fn reason(text: &str) -> Result<Reason, String> {
    let found = Reason::ALL.into_iter().find(|reason| reason.as_str() == text);
    let names = || Reason::ALL.map(Reason::as_str).join(", ");
    found.ok_or_else(|| format!("expected one of {}", names()))
}

/// The values of the options. An event must match every option, and any one value of a repeated option.
#[derive(Debug)]
pub(crate) struct Selector {
    pub(crate) id: Vec<String>,
    pub(crate) aggregate: Vec<AggregateKey>,
    pub(crate) types: Vec<String>,
    pub(crate) since: Option<Time>,
    pub(crate) until: Option<Time>,
    pub(crate) reason: Vec<Reason>,
    pub(crate) older_than: Option<Duration>,
    pub(crate) position: Vec<Position>,
    pub(crate) number: Option<i64>,
    pub(crate) verdict: Vec<String>,
    pub(crate) table: Option<TableName>,
    pub(crate) all: bool,
    offered: &'static [Part],
    /// Whether one of the [`criteria`] was given.
    has_criterion: bool,
}

impl Selector {
    fn read(matches: &ArgMatches, offered: &'static [Part]) -> Self {
        fn values<T: Clone + Send + Sync + 'static>(
            matches: &ArgMatches,
            offered: &[Part],
            part: Part,
        ) -> Vec<T> {
            let given = offered.contains(&part).then(|| matches.get_many(part.name())).flatten();
            given.into_iter().flatten().cloned().collect()
        }
        Self {
            id: values(matches, offered, Part::Id),
            aggregate: values(matches, offered, Part::Aggregate),
            types: values(matches, offered, Part::Type),
            since: values(matches, offered, Part::Since).pop(),
            until: values(matches, offered, Part::Until).pop(),
            reason: values(matches, offered, Part::Reason),
            older_than: values(matches, offered, Part::OlderThan).pop(),
            position: values(matches, offered, Part::Position),
            number: values(matches, offered, Part::Number).pop(),
            verdict: values(matches, offered, Part::Verdict),
            table: values(matches, offered, Part::Table).pop(),
            all: values(matches, offered, Part::All).contains(&true),
            offered,
            has_criterion: criteria(offered).any(|name| matches.contains_id(name)),
        }
    }

    /// Fails unless a criterion or `--all` was given. `purpose` is, for example, "events to replay".
    pub(crate) fn require(&self, purpose: &str) -> Result<(), ConfigError> {
        if self.has_criterion || self.all {
            return Ok(());
        }
        let mut options: Vec<_> = criteria(self.offered).map(|name| format!("--{name}")).collect();
        let last = options.pop().unwrap_or_default();
        let others =
            if options.is_empty() { String::new() } else { format!("of {} and ", options.join(", ")) };
        Err(ConfigError(format!("select {purpose}: give one or more {others}{last}, or --all")))
    }
}

/// Says which parts a command offers.
pub(crate) trait Grammar {
    const PARTS: &'static [Part];
}

/// The events of the outbox tables, for `find`, `verify` and `replay`.
#[derive(Debug)]
pub(crate) struct OutboxEvents;

impl Grammar for OutboxEvents {
    const PARTS: &'static [Part] =
        &[Part::Id, Part::Aggregate, Part::Type, Part::Since, Part::Until, Part::Table, Part::All];
}

/// A [`Selector`] as a group of a command's arguments.
#[derive(Debug)]
pub(crate) struct Filters<G>(Selector, PhantomData<G>);

impl<G> Deref for Filters<G> {
    type Target = Selector;

    fn deref(&self) -> &Selector {
        &self.0
    }
}

impl<G: Grammar> Args for Filters<G> {
    fn augment_args(command: Command) -> Command {
        command.args(G::PARTS.iter().map(|part| part.argument(G::PARTS)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<G: Grammar> FromArgMatches for Filters<G> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(Selector::read(matches, G::PARTS), PhantomData))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = Selector::read(matches, G::PARTS);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_can_be_parsed() {
        for known in Reason::ALL {
            assert_eq!(reason(known.as_str()), Ok(known));
        }
        assert!(reason("Unrouted").is_err_and(|names| names.contains("unrouted, nacked")));
    }

    #[test]
    fn a_table_alone_is_no_selection() {
        let require = |line: &str| {
            let command = Filters::<OutboxEvents>::augment_args(Command::new("find"));
            let matches = command.try_get_matches_from(line.split(' ')).expect(line);
            Selector::read(&matches, OutboxEvents::PARTS).require("events to find").map_err(|error| error.0)
        };
        for line in ["find --all", "find --all --table t", "find --until 1h", "find --id a --id b"] {
            assert_eq!(require(line), Ok(()), "{line}");
        }
        let advice = "select events to find: give one or more of --id, --aggregate, --type, --since and --until, or --all";
        assert_eq!(require("find --table t"), Err(advice.to_owned()));
    }
}
