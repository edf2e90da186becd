//! Builds the replay that sends every missing event.
//!
//! A list of ids sends nothing else. A period is shorter, but `replay --queue` ignores the bindings, and a replay also sends
//! discarded events and those that the inbox no longer remembers. A period is therefore chosen only if its other events are
//! all handled, or if there are too many ids to keep.

use std::collections::BTreeMap;

use postrider_postgres::internal::operator::ScannedRow;
use postrider_relay::internal::ShellCommand;
use postrider_relay::rfc3339_us;

use super::expected::Expected;
use crate::cli::EventFilter;

/// Up to this many events are always named by their ids.
const FEW: u64 = 50;
/// These ids take about 10 MiB.
const IDS_MAX: usize = 100_000;
/// Linux limits one argument to 128 KiB, and `sh -c` takes a whole command as one.
const COMMAND_BYTES: usize = 100_000;
/// Bounds the memory if an application puts ids into its event types.
const TYPES_MAX: usize = 1000;

/// The first and the last of some times, in microseconds since the Unix epoch.
type Period = (i64, i64);

/// The facts about a missing event that neither its [`ScannedRow`] nor [`Expected`] has.
pub(super) struct Missing<'a> {
    pub(super) id: &'a str,
    pub(super) inserted_us: Option<i64>,
    /// The row no longer matches `outbox.only`.
    pub(super) is_filtered: bool,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "each says whether any of the events has some property")]
pub(super) struct Fix {
    pub(super) missing: u64,
    /// The first [`IDS_MAX`] ids, each with the times by which it is sorted.
    ids: Vec<(Option<i64>, Option<i64>, Box<str>)>,
    period: Option<Period>,
    /// A period would not select every missing event.
    lacks_times: bool,
    types: BTreeMap<String, EventType>,
    /// [`Self::types`] is incomplete.
    lacks_types: bool,
    has_filtered: bool,
    pub(super) has_extra_routes: bool,
    pub(super) has_sequence_numbers: bool,
}

#[derive(Default)]
struct EventType {
    is_missing: bool,
    /// The period that contains the events which a replay should not send.
    avoided: Option<Period>,
}

fn extend(period: &mut Option<Period>, time_us: i64) {
    *period =
        Some(period.map_or((time_us, time_us), |(first, last)| (first.min(time_us), last.max(time_us))));
}

impl Fix {
    pub(super) fn add_missing(&mut self, row: &ScannedRow, expected: &Expected, missing: &Missing<'_>) {
        self.missing += 1;
        if self.ids.len() < IDS_MAX {
            self.ids.push((row.time_us, missing.inserted_us, missing.id.into()));
        }
        match row.time_us {
            Some(time_us) => extend(&mut self.period, time_us),
            None => self.lacks_times = true,
        }
        match self.event_type(row) {
            Some(event_type) => event_type.is_missing = true,
            None => self.lacks_types = true,
        }
        self.has_filtered |= missing.is_filtered;
        self.has_extra_routes |= expected.has_extra_route;
        self.has_sequence_numbers |= expected.has_sequence_number;
    }

    /// Notes an event that is neither missing nor handled.
    pub(super) fn avoid(&mut self, row: &ScannedRow) {
        if let Some((event_type, time_us)) = self.event_type(row).zip(row.time_us) {
            extend(&mut event_type.avoided, time_us);
        }
    }

    /// Notes that `replay` refuses a period, because one of the tables has no event time.
    pub(super) fn forbid_period(&mut self) {
        self.lacks_times = true;
    }

    /// Returns `None` if `--type` cannot select the row, or if there are too many types.
    fn event_type(&mut self, row: &ScannedRow) -> Option<&mut EventType> {
        let name = row.event_type.as_ref().filter(|name| !name.is_empty())?;
        if self.types.len() >= TYPES_MAX && !self.types.contains_key(name) {
            self.lacks_types = true;
            return None;
        }
        Some(self.types.entry(name.clone()).or_default())
    }

    /// The times of the first and the last missing event.
    pub(super) fn period(&self) -> Option<Period> {
        self.period
    }

    fn is_period_harmless(&self) -> bool {
        let overlaps = |event_type: &EventType| {
            let periods = self.period.zip(event_type.avoided).filter(|_| event_type.is_missing);
            periods.is_some_and(|(missing, avoided)| missing.0 <= avoided.1 && avoided.0 <= missing.1)
        };
        !(self.lacks_times || self.lacks_types || self.has_filtered || self.types.values().any(overlaps))
    }

    /// Whether the commands may also send events that the consumer should not get.
    pub(super) fn sends_others(&self) -> bool {
        self.missing > self.ids.len() as u64 && !self.is_period_harmless()
    }

    /// Adds the options that the missing events need, apart from their selection, to a `replay` command.
    pub(super) fn with_options(&self, replay: ShellCommand) -> ShellCommand {
        if self.has_filtered { replay.flags("--include-filtered") } else { replay }
    }

    /// Completes `replay` to the commands that send all missing events, in their order. `filter` has selected them.
    pub(super) fn commands(
        &mut self,
        replay: impl Fn(&Self) -> ShellCommand,
        filter: &EventFilter,
    ) -> Vec<String> {
        if self.sends_others() || self.missing > FEW && self.is_period_harmless() {
            return vec![self.with_period(replay(self), filter).to_string()];
        }
        self.ids.sort();
        // Each id has the option's name, two spaces and perhaps quotes around it.
        let widest = self.ids.iter().map(|(.., id)| id.len()).max().unwrap_or(0) + 8;
        let command = |ids: &[(_, _, Box<str>)]| {
            ids.iter().fold(replay(self), |command, (.., id)| command.option("--id", id)).to_string()
        };
        self.ids.chunks((COMMAND_BYTES / widest).max(1)).map(command).collect()
    }

    fn with_period(&self, replay: ShellCommand, filter: &EventFilter) -> ShellCommand {
        let mut options: Vec<_> = filter.id.iter().map(|id| ("--id", id.clone())).collect();
        options.extend(
            filter.aggregate.iter().map(|key| ("--aggregate", <[&str; 2]>::from(key.parts()).join("/"))),
        );
        if self.lacks_types {
            options.extend(filter.types.iter().map(|name| ("--type", name.clone())));
        } else {
            let types = self.types.iter().filter(|(_, event_type)| event_type.is_missing);
            options.extend(types.map(|(name, _)| ("--type", name.clone())));
        }
        if let Some((first, last)) = self.period.filter(|_| !self.lacks_times) {
            options.extend(rfc3339_us(first).map(|time| ("--since", time)));
            options.extend(rfc3339_us(last + 1).map(|time| ("--until", time)));
        }
        if options.is_empty() {
            return replay.flags("--all");
        }
        options.iter().fold(replay, |command, (name, value)| command.option(name, value))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Command};

    fn row(event_type: &str, second: i64) -> ScannedRow {
        ScannedRow {
            key: String::new(),
            event_type: Some(event_type.to_owned()),
            time_us: Some(second * 1_000_000),
        }
    }

    /// The events 1 to `count` are missing, and have that second as their time. They are found in reverse order.
    fn fix_for(count: i64) -> Fix {
        let mut fix = Fix::default();
        for number in (1..=count).rev() {
            let missing = Missing { id: &number.to_string(), inserted_us: None, is_filtered: false };
            fix.add_missing(&row("placed", number), &Expected::default(), &missing);
        }
        fix
    }

    fn commands(fix: &mut Fix) -> Vec<String> {
        let cli = Cli::parse_from(["postrider", "verify", "--consumer", "c", "--aggregate", "order/4"]);
        let Command::Verify(args) = cli.command else { panic!("another command") };
        fix.commands(|_| ShellCommand::new("replay"), &args.filter)
    }

    #[test]
    fn a_period_is_replayed_only_if_it_selects_nothing_that_is_to_be_avoided() {
        assert_eq!(commands(&mut fix_for(0)), [""; 0]);
        assert_eq!(commands(&mut fix_for(2)), ["replay --id 1 --id 2"]);
        let mut fix = fix_for(59);
        fix.avoid(&row("paid", 30));
        fix.avoid(&row("placed", 60));
        let period = "--since 1970-01-01T00:00:01.000000Z --until 1970-01-01T00:00:59.000001Z";
        assert_eq!(commands(&mut fix), [format!("replay --aggregate order/4 --type placed {period}")]);
        fix.avoid(&row("placed", 59));
        assert_eq!(commands(&mut fix)[0].matches("--id").count(), 59);
    }

    #[test]
    fn a_long_list_is_split_in_order_and_an_endless_one_is_given_up() {
        let mut fix = fix_for(20_000);
        fix.avoid(&row("placed", 7));
        let lines = commands(&mut fix);
        assert!(lines.len() > 1 && lines.iter().all(|line| line.len() <= COMMAND_BYTES));
        let ids = lines.iter().flat_map(|line| line.split(" --id ").skip(1));
        assert!(ids.eq((1..=20_000).map(|id| id.to_string())) && !fix.sends_others());

        let mut fix = fix_for(100_001);
        fix.avoid(&row("placed", 7));
        assert!(fix.sends_others() && commands(&mut fix)[0].contains("--since"));
    }
}
