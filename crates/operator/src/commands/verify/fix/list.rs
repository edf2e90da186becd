//! Names the missing events by their ids, in the order in which one replay would send them.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use postrider_relay::{Quotes, ShellCommand};

use crate::queries::Scan;
use crate::queries::events::EventFilter;

/// One run prints at most this many ids, which take about 4 MB.
pub(in crate::commands::verify) const IDS_MAX: usize = 100_000;
/// Linux limits one argument to 128 KiB, and `sh -c` takes a whole command as one.
const COMMAND_BYTES: usize = 100_000;

/// The missing events. Only their hashes are kept beyond [`IDS_MAX`], so that a large loss needs little memory.
#[derive(Default)]
pub(super) struct List {
    hasher: RandomState,
    /// For each event, a hash of its table's number and its id, and a hash of its aggregate.
    hashes: Vec<(u64, u64)>,
    first_ids: Vec<String>,
}

/// A missing event that a command names by its id.
pub(super) struct Listed {
    pub(super) table: usize,
    /// A hash of its aggregate.
    pub(super) aggregate: u64,
    pub(super) id: String,
}

impl List {
    /// An event without an `aggregate` is its own.
    pub(super) fn add(&mut self, table: usize, id: &str, aggregate: Option<(Option<&str>, Option<&str>)>) {
        let hash = self.hasher.hash_one((table, id));
        self.hashes.push((hash, aggregate.map_or(hash, |aggregate| self.hasher.hash_one(aggregate))));
        if self.first_ids.len() < IDS_MAX {
            self.first_ids.push(id.to_owned());
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.hashes.len() as u64
    }

    /// The ids of the first [`IDS_MAX`] events that were added.
    pub(super) fn first_ids(&self) -> &[String] {
        &self.first_ids
    }

    pub(super) fn is_partial(&self) -> bool {
        self.hashes.len() > IDS_MAX
    }

    /// Returns the first [`IDS_MAX`] events that a replay would send.
    pub(super) async fn in_sending_order(&mut self, scan: &Scan<'_>) -> anyhow::Result<Vec<Listed>> {
        // Without all ids, the database sorts the whole selection, and the hashes pick the missing events.
        let filter = (!self.is_partial())
            .then(|| EventFilter { ids: self.first_ids.clone(), ..EventFilter::default() });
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
        scan.in_sending_order(filter.as_ref(), keep).await?;
        Ok(events)
    }
}

/// Divides the events among as few commands as possible, in their order.
pub(super) fn commands(replay: &ShellCommand, events: &[Listed]) -> Vec<String> {
    let (mut commands, mut command, mut bytes) = (Vec::new(), replay.clone(), 0);
    for Listed { id, .. } in events {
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
    use super::*;

    #[test]
    fn a_long_list_is_split_in_order() {
        let events: Vec<_> =
            (1..=20_000).rev().map(|id| Listed { table: 0, aggregate: 0, id: id.to_string() }).collect();
        let commands = commands(&ShellCommand::new("replay"), &events);
        assert!(
            commands.len() > 1 && commands.iter().all(|line| line.len() <= "replay".len() + COMMAND_BYTES)
        );
        let ids = commands.iter().flat_map(|line| line.split(" --id ").skip(1));
        assert!(ids.eq(events.iter().map(|event| &event.id)));
    }
}
