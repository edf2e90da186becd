//! Selects the missing events by their period and their types, in place of a long list.
//!
//! The period must select nothing else. Only if a list could not name all events may it also select handled ones, which the
//! consumer skips as duplicates. They must not outnumber the missing events, so that the replay does not flood the queue.

use std::collections::BTreeSet;

use postrider_relay::{ShellCommand, rfc3339_us};

use super::list::IDS_MAX;
use crate::queries::Scan;
use crate::queries::events::EventFilter;

/// Up to this many events are always named by their ids.
const FEW: u64 = 50;
/// Bounds the memory if an application puts ids into its event types.
const TYPES_MAX: usize = 1000;

#[derive(Default)]
pub(super) struct Period {
    /// The number of missing events.
    events: u64,
    /// The times of the first and the last of them, in microseconds since the Unix epoch.
    pub(super) times: Option<(i64, i64)>,
    types: BTreeSet<String>,
    /// The times and the types would not select every event.
    is_incomplete: bool,
    /// The types of the events that must not be sent. It is incomplete once it has [`TYPES_MAX`] elements.
    avoided_types: BTreeSet<String>,
}

impl Period {
    pub(super) fn add(&mut self, event_type: Option<&str>, time_us: Option<i64>) {
        self.events += 1;
        if let Some(time_us) = time_us {
            let (first, last) = self.times.unwrap_or((time_us, time_us));
            self.times = Some((first.min(time_us), last.max(time_us)));
        }
        match event_type.filter(|name| !name.is_empty() && self.types.len() < TYPES_MAX) {
            Some(name) if time_us.is_some() => drop(self.types.insert(name.to_owned())),
            _ => self.is_incomplete = true,
        }
    }

    pub(super) fn avoid(&mut self, event_type: Option<&str>) {
        if let Some(name) = event_type
            && self.avoided_types.len() < TYPES_MAX
            && !self.avoided_types.contains(name)
        {
            self.avoided_types.insert(name.to_owned());
        }
    }

    /// Completes `replay` with the period, unless a list is better.
    pub(super) async fn command(
        &self,
        scan: &Scan<'_>,
        replay: &ShellCommand,
    ) -> anyhow::Result<Option<String>> {
        let Some(filter) = self.filter().filter(|_| scan.table_without_times().is_none()) else {
            return Ok(None);
        };
        if !scan.count_within(&filter).await?.is_some_and(|rows| self.may_select(rows)) {
            return Ok(None);
        }
        let types = filter.types.iter().map(|name| ("--type", name));
        let since = filter.since.iter().map(|time| ("--since", time));
        let until = filter.until.iter().map(|time| ("--until", time));
        let options = types.chain(since).chain(until);
        Ok(Some(
            options.fold(replay.clone(), |command, (name, value)| command.option(name, value)).to_string(),
        ))
    }

    /// The filter that selects all missing events, if there are too many of them for a short list.
    fn filter(&self) -> Option<EventFilter> {
        let (first, last) = self.times.filter(|_| self.events > FEW && !self.is_incomplete)?;
        Some(EventFilter {
            types: self.types.iter().cloned().collect(),
            since: Some(rfc3339_us(first)?),
            until: Some(rfc3339_us(last + 1)?),
            ..EventFilter::default()
        })
    }

    /// Whether that filter may be used if it selects this many rows, all of which were compared.
    fn may_select(&self, rows: u64) -> bool {
        let others_are_handled =
            self.avoided_types.len() < TYPES_MAX && self.types.is_disjoint(&self.avoided_types);
        rows == self.events || self.events > IDS_MAX as u64 && others_are_handled && rows <= 2 * self.events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(count: i64) -> Period {
        let mut period = Period::default();
        for second in 1..=count {
            period.add(Some("placed"), Some(second * 1_000_000));
        }
        period
    }

    #[test]
    fn a_period_selects_other_events_only_in_place_of_an_endless_list() {
        assert_eq!(missing(50).filter(), None);
        let filter = missing(60).filter().expect("a period");
        assert_eq!(filter.since.as_deref(), Some("1970-01-01T00:00:01.000000Z"));
        assert_eq!(filter.until.as_deref(), Some("1970-01-01T00:01:00.000001Z"));
        assert!(missing(60).may_select(60) && !missing(60).may_select(61));

        let mut many = missing(100_001);
        many.avoid(Some("paid"));
        assert!(many.may_select(200_002) && !many.may_select(200_003));
        many.avoid(Some("placed"));
        assert!(many.may_select(100_001) && !many.may_select(100_002));
    }
}
