//! The content of `postrider.relay.skipped`: what a relay has left out, and with which settings it has run.
//!
//! The column is an array that every release since 0.2 reads as ranges of transactions. An entry with another meaning
//! therefore has `"empty": true`, which makes those releases ignore it. `sql/schema.sql` describes the format beside the column.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

const WHAT: &str = "record which rows are left out";
const READ: &str =
    "select skipped::text, existing_rows is not null as had_backfill from postrider.relay where slot = $1";
const REPLACE: &str = "update postrider.relay set skipped = $3::jsonb
    where slot = $1 and skipped is not distinct from $2::jsonb returning slot";
/// How often a change is repeated because another process has made one at the same time.
const ATTEMPTS: u32 = 5;

/// Transactions whose rows the relay may not have sent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Range {
    /// The table or partition, or `None` for all.
    pub(crate) relation: Option<u32>,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The system identifier of the cluster that has assigned these ids.
    pub(crate) cluster: Option<String>,
    /// No table had a row.
    empty: Option<bool>,
    /// `None` for a part of the rows, which only an operator skips, and in the ranges of releases before 0.7.
    given_up: Option<bool>,
    /// The range yields no more receipts, because it has done so or the relay now selects other rows.
    #[serde(default)]
    pub(crate) closed: bool,
    /// The members that only SQL reads.
    #[serde(flatten)]
    rest: Map<String, Value>,
}

impl Range {
    fn has_all_older_rows(&self) -> bool {
        self.relation.is_none() && self.from == 0
    }
}

/// The settings that select rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Selection {
    /// The column and the value of each filter.
    pub(crate) only: Vec<(String, String)>,
    /// The values of a status column that are sent.
    pub(crate) values: Vec<Option<String>>,
}

/// The mark for which the relay has been writing receipts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct MarkingRecord {
    /// The column, which is empty if rows are deleted, or `None` if marking is off.
    pub(crate) column: Option<String>,
    /// The relay has never run without that mark, so it has not sent a row that has neither a mark nor a receipt.
    pub(crate) since_set_up: bool,
    /// No row of the pending backfill has reached a queue, so a relay must not continue it.
    pub(crate) lacks_route: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Entry {
    Range(Range),
    Selection { selection: Selection },
    Marking { marks: MarkingRecord },
    Dropped { dropped_receipts: bool },
    Decision { given_up: bool },
    Unknown(Value),
}

/// All entries of one relay.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct History {
    pub(crate) ranges: Vec<Range>,
    /// `None` if it is not known which rows the relay has selected.
    pub(crate) selection: Option<Selection>,
    /// `None` until a relay that an earlier release has set up begins to write receipts.
    pub(crate) marking: Option<MarkingRecord>,
    /// Receipts were deleted although their rows were not marked, and nobody has given those rows up since.
    pub(crate) has_dropped_receipts: bool,
    /// `init --existing skip` has given up the ranges that do not say whether they were.
    has_decision: bool,
    had_backfill: bool,
    /// The entries of later releases.
    unknown: Vec<Value>,
    stored: Option<String>,
}

impl History {
    /// Returns `None` if the relay is not recorded.
    pub(crate) async fn read(admin: &Admin, slot: &str) -> Result<Option<Self>, Error> {
        let row = admin.query(WHAT, Operation::Relay, READ, &[slot]).await?.pop();
        let history = row.map(|row| Self::parse(row.get("skipped"), row.get("had_backfill")));
        history.transpose().map_err(|error| Error::outage(WHAT, error))
    }

    /// Applies `change` to the stored history. Nothing is written if that has no effect.
    pub(crate) async fn update(admin: &Admin, slot: &str, change: impl Fn(&mut Self)) -> Result<(), Error> {
        for _ in 0..ATTEMPTS {
            let Some(old) = Self::read(admin, slot).await? else { return Ok(()) };
            let mut new = old.clone();
            change(&mut new);
            let json = new.to_json();
            let parameters = [Some(slot), old.stored.as_deref(), Some(&json)];
            if new == old
                || !admin.query_nullable(WHAT, Operation::Relay, REPLACE, &parameters).await?.is_empty()
            {
                return Ok(());
            }
        }
        Err(Error::outage(WHAT, "the row in postrider.relay was not updated"))
    }

    fn parse(stored: Option<String>, had_backfill: bool) -> serde_json::Result<Self> {
        let entries: Vec<Entry> = serde_json::from_str(stored.as_deref().unwrap_or("[]"))?;
        let mut history = Self { had_backfill, stored, ..Self::default() };
        // The lack of any entry says that a backfill has sent the existing rows. An empty range keeps that meaning.
        if had_backfill && entries.is_empty() {
            history.ranges.push(Range { empty: Some(true), ..Range::default() });
        }
        for entry in entries {
            match entry {
                Entry::Range(range) => history.ranges.push(range),
                Entry::Selection { selection } => history.selection = Some(selection),
                Entry::Marking { marks } => history.marking = Some(marks),
                Entry::Dropped { dropped_receipts } => history.has_dropped_receipts |= dropped_receipts,
                Entry::Decision { given_up } => history.has_decision |= given_up,
                Entry::Unknown(value) => history.unknown.push(value),
            }
        }
        // Release 0.9 did not note this for a changed row.
        if history.has_dropped_receipts {
            history.note_untracked_deliveries();
        }
        Ok(history)
    }

    fn to_json(&self) -> String {
        let mut entries: Vec<_> = self.ranges.iter().map(|range| json!(range)).collect();
        entries.extend(self.selection.iter().map(|selection| json!({"selection": selection, "empty": true})));
        entries.extend(self.marking.iter().map(|marks| json!({"marks": marks, "empty": true})));
        entries.extend(self.has_decision.then(|| json!({"given_up": true, "empty": true})));
        entries.extend(self.has_dropped_receipts.then(|| json!({"dropped_receipts": true, "empty": true})));
        entries.extend(self.unknown.iter().cloned());
        Value::from(entries).to_string()
    }

    /// Whether an operator has at some time given up all older rows.
    pub(crate) fn has_given_up(&self) -> bool {
        self.has_decision || self.ranges.iter().any(|range| range.given_up == Some(true))
    }

    fn is_given_up(&self, range: &Range) -> bool {
        range.given_up.unwrap_or_else(|| !range.has_all_older_rows() || self.has_given_up())
    }

    fn ranges_with_rows(&self) -> impl Iterator<Item = &Range> {
        self.ranges.iter().filter(|range| range.empty != Some(true))
    }

    /// Whether the tables may have rows that were neither sent nor given up. Release 0.1 recorded no range at all.
    pub(crate) fn has_undecided_rows(&self) -> bool {
        let knows_start =
            self.had_backfill || self.has_given_up() || self.ranges.iter().any(Range::has_all_older_rows);
        !knows_start
            || self.has_dropped_receipts
            || self.ranges_with_rows().any(|range| !self.is_given_up(range))
    }

    /// The ranges whose rows are given up, but have no receipts yet.
    pub(crate) fn newly_given_up(&self) -> Vec<&Range> {
        self.ranges_with_rows().filter(|range| !range.closed && self.is_given_up(range)).collect()
    }

    pub(crate) fn set_lacks_route(&mut self, lacks_route: bool) {
        if let Some(marks) = &mut self.marking {
            marks.lacks_route = lacks_route;
        }
    }

    /// Notes that a delivered row may have neither a mark nor a receipt, so that `init --existing publish` does not repeat it.
    pub(crate) fn note_untracked_deliveries(&mut self) {
        if let Some(record) = &mut self.marking {
            record.since_set_up = false;
        }
    }

    /// Gives up all undecided rows.
    pub(crate) fn give_up(&mut self) {
        self.has_decision |= self.has_undecided_rows();
        self.has_dropped_receipts = false;
        self.set_lacks_route(false);
        for range in self.ranges.iter_mut().filter(|range| range.given_up == Some(false)) {
            (range.given_up, range.closed) = (Some(true), false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_of_earlier_releases_keep_their_meaning_when_they_are_rewritten() {
        for (stored, had_backfill, undecided, given_up) in [
            ("[]", false, true, 0),
            ("[]", true, false, 0),
            (r#"[{"dropped_receipts": true, "empty": true}]"#, true, true, 0),
            (r#"[{"relation": null, "from": 0, "to": 9, "empty": true}]"#, false, false, 0),
            (r#"[{"relation": null, "from": 0, "to": 9, "at": "2026-01-01"}]"#, true, true, 0),
            (
                r#"[{"given_up": true, "empty": true}, {"relation": null, "from": 0, "to": 9}]"#,
                false,
                false,
                1,
            ),
            (r#"[{"relation": null, "from": 5, "to": 9, "given_up": null}]"#, true, false, 1),
            (
                r#"[{"from": 5, "to": 0, "given_up": false}, {"selection": {"only": [], "values": [null]}}]"#,
                true,
                true,
                0,
            ),
        ] {
            let first = History::parse(Some(stored.to_owned()), had_backfill).unwrap();
            let mut second = History::parse(Some(first.to_json()), had_backfill).unwrap();
            assert_eq!(History { stored: first.stored.clone(), ..second.clone() }, first);
            assert!(first.unknown.is_empty(), "{stored}");
            assert_eq!(
                (first.has_undecided_rows(), first.newly_given_up().len()),
                (undecided, given_up),
                "{stored}"
            );
            second.give_up();
            assert!(!second.has_undecided_rows(), "{stored}");
        }
    }
}
