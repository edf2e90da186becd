//! Builds the replays that send the missing events.
//!
//! They name the events by id, in the order in which one replay would send them. A period takes the place of a long list if it
//! selects nothing else. Beyond [`IDS_MAX`], a period may also select handled events, but at most as many as are missing.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use postrider_postgres::internal::EventFilter;
use postrider_postgres::internal::operator::{Scan, ScannedRow};
use postrider_relay::internal::{Quotes, ShellCommand};
use postrider_relay::rfc3339_us;

use super::expected::Candidate;

/// Up to this many events are always named by their ids.
const FEW: u64 = 50;
/// One run prints at most this many ids, which take about 4 MB.
pub(super) const IDS_MAX: usize = 100_000;
/// Linux limits one argument to 128 KiB, and `sh -c` takes a whole command as one.
const COMMAND_BYTES: usize = 100_000;
/// Bounds the memory if an application puts ids into its event types.
const TYPES_MAX: usize = 1000;

/// What the fix needs to know about the missing events.
#[derive(Default)]
pub(super) struct MissingEvents {
    hasher: RandomState,
    /// For each event, a hash of its table's number and its id, and a hash of its aggregate.
    hashes: Vec<(u64, u64)>,
    /// The first [`IDS_MAX`] ids.
    ids: Vec<String>,
    /// The times of the first and the last event, in microseconds since the Unix epoch.
    pub(super) period: Option<(i64, i64)>,
    /// A period and [`Self::types`] would not select every event.
    needs_ids: bool,
    types: BTreeSet<String>,
    /// The types of the events that are neither missing nor handled. It is incomplete once it has [`TYPES_MAX`] elements.
    avoided_types: BTreeSet<String>,
    pub(super) needs: Needs,
}

/// What is true of at least one missing event.
#[derive(Clone, Copy, Default)]
pub(super) struct Needs {
    /// Its row no longer matches `outbox.only`.
    pub(super) is_filtered: bool,
    pub(super) has_extra_route: bool,
    pub(super) has_sequence_number: bool,
}

/// The commands that send the missing events.
#[derive(Default)]
pub(super) struct Fix {
    pub(super) commands: Vec<String>,
    /// Another table has one of the ids too, so each command must name its table.
    pub(super) names_tables: bool,
    /// The commands send only the first [`IDS_MAX`] events.
    pub(super) is_partial: bool,
}

/// A missing event that a command names by its id.
struct Listed {
    table: usize,
    aggregate: u64,
    id: String,
}

impl MissingEvents {
    /// `aggregate` has the type and the id, unless the outbox is unordered.
    pub(super) fn add(
        &mut self,
        table: usize,
        Candidate { row, expected }: &Candidate,
        aggregate: Option<(Option<&str>, Option<&str>)>,
        is_filtered: bool,
    ) {
        let id = row.id.as_deref().unwrap_or_default();
        let hash = self.hasher.hash_one((table, id));
        self.hashes.push((hash, aggregate.map_or(hash, |aggregate| self.hasher.hash_one(aggregate))));
        if self.ids.len() < IDS_MAX {
            self.ids.push(id.to_owned());
        }
        if let Some(time_us) = row.time_us {
            let (first, last) = self.period.unwrap_or((time_us, time_us));
            self.period = Some((first.min(time_us), last.max(time_us)));
        }
        match row.event_type.as_ref().filter(|name| !name.is_empty() && self.types.len() < TYPES_MAX) {
            Some(name) if row.time_us.is_some() => drop(self.types.insert(name.clone())),
            _ => self.needs_ids = true,
        }
        self.needs.is_filtered |= is_filtered;
        self.needs.has_extra_route |= expected.has_extra_route;
        self.needs.has_sequence_number |= expected.has_sequence_number;
    }

    /// Notes an event that is neither missing nor handled.
    pub(super) fn avoid(&mut self, row: &ScannedRow) {
        if let Some(name) = &row.event_type
            && self.avoided_types.len() < TYPES_MAX
            && !self.avoided_types.contains(name)
        {
            self.avoided_types.insert(name.clone());
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.hashes.len() as u64
    }

    /// Completes `replay` to the commands that send the events.
    pub(super) async fn fix(&mut self, scan: &Scan<'_>, replay: &ShellCommand) -> anyhow::Result<Fix> {
        if self.hashes.is_empty() {
            return Ok(Fix::default());
        }
        let is_partial = self.hashes.len() > self.ids.len();
        let listed = EventFilter { ids: std::mem::take(&mut self.ids), ..EventFilter::default() };
        let names_tables = have_shared_ids(scan, &listed).await?;
        if let Some(period) = self.as_period().filter(|_| scan.table_without_times().is_none())
            && scan.count_within(&period).await?.is_some_and(|rows| self.allows_period(rows))
        {
            let types = period.types.iter().map(|name| ("--type", name));
            let bounds = [("--since", &period.since), ("--until", &period.until)];
            let options =
                types.chain(bounds.into_iter().filter_map(|(name, time)| Some((name, time.as_ref()?))));
            let command = options.fold(replay.clone(), |command, (name, value)| command.option(name, value));
            return Ok(Fix { commands: vec![command.to_string()], names_tables, is_partial: false });
        }

        self.hashes.sort_unstable();
        let (mut events, mut seen) = (Vec::new(), HashSet::new());
        let keep = |table: usize, id: &str| {
            let hash = self.hasher.hash_one((table, id));
            if events.len() < IDS_MAX
                && let Ok(at) = self.hashes.binary_search_by_key(&hash, |(hash, _)| *hash)
                && seen.insert(hash)
            {
                events.push(Listed { table, aggregate: self.hashes[at].1, id: id.to_owned() });
            }
        };
        scan.in_sending_order((!is_partial).then_some(&listed), keep).await?;
        let names_tables = names_tables
            || is_partial && {
                let ids = events.iter().map(|event| event.id.clone()).collect();
                have_shared_ids(scan, &EventFilter { ids, ..EventFilter::default() }).await?
            };
        let events = if names_tables { group_by_table(events) } else { events };
        let runs = events.chunk_by(|one, other| !names_tables || one.table == other.table);
        let commands = runs.flat_map(|run| {
            let replay = if names_tables { for_table(replay, scan, run[0].table) } else { replay.clone() };
            by_ids(&replay, run.iter().map(|event| event.id.as_str()))
        });
        Ok(Fix { commands: commands.collect(), names_tables, is_partial })
    }

    /// The filter that selects the period and the types of the events, if there are too many of them for a short list.
    fn as_period(&self) -> Option<EventFilter> {
        let (first, last) = self.period.filter(|_| self.len() > FEW && !self.needs_ids)?;
        Some(EventFilter {
            types: self.types.iter().cloned().collect(),
            since: Some(rfc3339_us(first)?),
            until: Some(rfc3339_us(last + 1)?),
            ..EventFilter::default()
        })
    }

    /// Whether that filter may be used if it selects this many rows, all of which were compared.
    fn allows_period(&self, rows: u64) -> bool {
        let others_are_handled =
            self.avoided_types.len() < TYPES_MAX && self.types.is_disjoint(&self.avoided_types);
        rows == self.len() || self.hashes.len() > IDS_MAX && others_are_handled && rows <= 2 * self.len()
    }
}

/// Each change of the table needs another command. This visits the tables in rounds, and puts each event into the first round
/// that keeps the order of its aggregate.
fn group_by_table(events: Vec<Listed>) -> Vec<Listed> {
    let (mut latest, mut visits) = (HashMap::new(), BTreeMap::<_, Vec<_>>::new());
    for event in events {
        let (round, table) = latest.entry(event.aggregate).or_insert((0, event.table));
        (*round, *table) = (*round + u32::from(event.table < *table), event.table);
        visits.entry((*round, *table)).or_default().push(event);
    }
    visits.into_values().flatten().collect()
}

/// Whether `--id` would select one of these ids in several tables.
async fn have_shared_ids(scan: &Scan<'_>, ids: &EventFilter) -> anyhow::Result<bool> {
    let (mut tables, mut is_shared) = (HashMap::new(), false);
    if scan.has_several_tables() {
        let compare =
            |table: usize, id: &str| is_shared |= *tables.entry(id.to_owned()).or_insert(table) != table;
        scan.in_sending_order(Some(ids), compare).await?;
    }
    Ok(is_shared)
}

/// Limits a replay to the table with this number. The configuration would refuse a route for another table, and only the relay
/// applies the routes.
pub(super) fn for_table(replay: &ShellCommand, scan: &Scan<'_>, table: usize) -> ShellCommand {
    let only = format!("outbox.table={}", scan.table_name(table));
    replay.clone().option("--set", &only).option("--set", "rabbitmq.routes=")
}

/// Divides the ids among as few commands as possible, in their order.
fn by_ids<'a>(replay: &ShellCommand, ids: impl Iterator<Item = &'a str>) -> Vec<String> {
    let (mut commands, mut command, mut bytes) = (Vec::new(), replay.clone(), 0);
    for id in ids {
        let more = " --id ".len() + Quotes::IfNeeded.around(id).len();
        if bytes > 0 && bytes + more > COMMAND_BYTES {
            commands.push(std::mem::replace(&mut command, replay.clone()).to_string());
            bytes = 0;
        }
        (command, bytes) = (command.option("--id", id), bytes + more);
    }
    commands.extend((bytes > 0).then(|| command.to_string()));
    commands
}

#[cfg(test)]
mod tests {
    use postrider_postgres::internal::operator::Age;

    use super::super::expected::Expected;
    use super::*;

    fn row(event_type: &str, second: i64) -> ScannedRow {
        ScannedRow {
            key: String::new(),
            id: Some(second.to_string()),
            event_type: Some(event_type.to_owned()),
            time_us: Some(second * 1_000_000),
            age: Age::default(),
        }
    }

    fn missing(count: i64) -> MissingEvents {
        let mut missing = MissingEvents::default();
        for second in 1..=count {
            missing.add(
                0,
                &Candidate { row: row("placed", second), expected: Expected::default() },
                None,
                false,
            );
        }
        missing
    }

    #[test]
    fn a_period_selects_other_events_only_in_place_of_an_endless_list() {
        assert_eq!(missing(50).as_period(), None);
        let period = missing(60).as_period().expect("a period");
        assert_eq!(period.since.as_deref(), Some("1970-01-01T00:00:01.000000Z"));
        assert_eq!(period.until.as_deref(), Some("1970-01-01T00:01:00.000001Z"));
        assert!(missing(60).allows_period(60) && !missing(60).allows_period(61));

        let mut many = missing(100_001);
        many.avoid(&row("paid", 7));
        assert!(many.allows_period(200_002) && !many.allows_period(200_003));
        many.avoid(&row("placed", 7));
        assert!(many.allows_period(100_001) && !many.allows_period(100_002));
    }

    #[test]
    fn the_table_changes_only_for_the_order_of_an_aggregate() {
        // Each pair is a table and an aggregate. Only aggregate 9 is in both tables.
        let events = [(0, 1), (1, 2), (0, 1), (1, 9), (0, 9), (1, 2), (0, 1)].into_iter().enumerate();
        let events = events.map(|(at, (table, aggregate))| Listed { table, aggregate, id: at.to_string() });
        let ids: String = group_by_table(events.collect()).into_iter().map(|event| event.id).collect();
        assert_eq!(ids, "0261354");
    }

    #[test]
    fn a_long_list_is_split_in_order() {
        let ids: Vec<_> = (1..=20_000).rev().map(|id| id.to_string()).collect();
        let commands = by_ids(&ShellCommand::new("replay"), ids.iter().map(String::as_str));
        assert!(
            commands.len() > 1 && commands.iter().all(|line| line.len() <= "replay".len() + COMMAND_BYTES)
        );
        assert!(commands.iter().flat_map(|line| line.split(" --id ").skip(1)).eq(&ids));
    }
}
