//! Names the table of each list of ids. Otherwise `--id 7` would send the row 7 of every outbox table.

use std::collections::{BTreeMap, HashMap};

use postrider_relay::ShellCommand;

use super::list::{self, Listed};
use crate::queries::Scan;
use crate::queries::events::EventFilter;

/// Whether `--id` would select one of these ids in several tables.
pub(super) async fn share_any(scan: &Scan<'_>, ids: &[String]) -> anyhow::Result<bool> {
    let (mut tables, mut is_shared) = (HashMap::new(), false);
    if scan.has_several_tables() {
        let filter = EventFilter { ids: ids.to_vec(), ..EventFilter::default() };
        let compare =
            |table: usize, id: &str| is_shared |= *tables.entry(id.to_owned()).or_insert(table) != table;
        scan.in_sending_order(Some(&filter), compare).await?;
    }
    Ok(is_shared)
}

/// Returns commands that each send events of one table. `events` are in sending order.
pub(super) fn commands(scan: &Scan<'_>, replay: &ShellCommand, events: Vec<Listed>) -> Vec<String> {
    let events = group_by_table(events);
    let runs = events.chunk_by(|one, other| one.table == other.table);
    runs.flat_map(|run| list::commands(&for_table(replay, scan, run[0].table), run)).collect()
}

/// Limits a replay to the table with this number.
pub(in crate::commands::verify) fn for_table(
    replay: &ShellCommand,
    scan: &Scan<'_>,
    table: usize,
) -> ShellCommand {
    replay.clone().option("--table", &scan.table_name(table).to_string())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_changes_only_for_the_order_of_an_aggregate() {
        // Each pair is a table and an aggregate. Only aggregate 9 is in both tables.
        let events = [(0, 1), (1, 2), (0, 1), (1, 9), (0, 9), (1, 2), (0, 1)].into_iter().enumerate();
        let events = events.map(|(at, (table, aggregate))| Listed { table, aggregate, id: at.to_string() });
        let ids: String = group_by_table(events.collect()).into_iter().map(|event| event.id).collect();
        assert_eq!(ids, "0261354");
    }
}
