//! Decides which rows `postrider verify` compares.
//!
//! A row is left out as too recent by the time that `prune` uses, which is the event time or else the commit time. No row
//! that `prune` would delete can therefore escape the comparison.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::prune::survey::Deletable;
use postrider_postgres::{Admin, Error, literal};
use postrider_relay::Columns;

use crate::events::EventFilter;
use crate::evidence::WHAT;

/// The rows to compare.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    /// The operator's filters. `since` also selects the rows that were written since then with an earlier event time, and `until`
    /// keeps the rows without a time.
    pub filter: &'a EventFilter,
    /// Leaves out the rows whose event time is known not to be earlier.
    /// In a table without an event time, it leaves out what is committed after the scan has begun.
    pub default_until: Option<&'a str>,
    /// Leaves out the rows that are known to have been written, and to have fallen due, before this time.
    pub sent_since: Option<&'a str>,
    /// Leaves out the other rows of these tables.
    pub deletable: &'a [Deletable],
}

/// SQL conditions on the row `o`.
pub(crate) struct Conditions {
    pub(crate) selected: String,
    /// The row is left out only for [`Selection::default_until`], and is not a pending timer.
    pub(crate) recent: Option<String>,
    /// The expression [`Deletable::time_us`], or null.
    pub(crate) pruning_us: String,
    /// An expression for the time that [`Selection::sent_since`] compares.
    pub(crate) sent: String,
}

/// Returns the server's time if it records commit times.
pub(crate) async fn commit_clock(admin: &Admin) -> Result<Option<String>, Error> {
    let statement = "select now()::text where current_setting('track_commit_timestamp')::boolean";
    Ok(admin.query(WHAT, Operation::Operate, statement, &[]).await?.first().map(|row| row.get(0)))
}

impl Selection<'_> {
    /// The filters for which each table must have a column.
    pub(crate) fn required(&self, has_commit_times: bool) -> EventFilter {
        if has_commit_times { self.without_times() } else { self.filter.clone() }
    }

    fn without_times(&self) -> EventFilter {
        EventFilter { since: None, until: None, ..self.filter.clone() }
    }

    /// `commit_clock` is the result of [`commit_clock`].
    pub(crate) fn conditions(
        &self,
        outbox: &Outbox,
        columns: &Columns,
        commit_clock: Option<&str>,
    ) -> Conditions {
        let (event_time, due) = times(outbox);
        let (time, default_until) = match (outbox.time(), commit_clock) {
            (None, Some(now)) => {
                let started = self.default_until.map(|_| now);
                ("pg_xact_commit_timestamp(o.xmin)".to_owned(), started)
            }
            _ => (outbox.time().unwrap_or_else(|| event_time.clone()), self.default_until),
        };
        let latest = format!("greatest(({time})::timestamptz, {due})");
        let is_before = |until: &str| format!("({latest} < {}) is not false", literal(until));
        let mut terms = vec![self.without_times().condition(outbox, columns)];
        let is_since =
            |since: &str| format!("greatest({latest}, {}) >= {}", outbox.recorded_time(), literal(since));
        terms.extend(self.filter.since.as_deref().map(is_since));
        let sent = format!("greatest(coalesce({}, ({time})::timestamptz), {due})", outbox.recorded_time());
        terms.extend(self.sent_since.map(|since| format!("({sent} >= {}) is not false", literal(since))));
        terms.extend(self.filter.until.as_deref().map(is_before));
        let deletable = self.deletable.iter().find(|rows| rows.table == outbox.oid);
        terms.extend(deletable.map(|rows| rows.condition.clone()));
        let pruning_us = deletable.map_or("null::bigint", |rows| &rows.time_us).to_owned();
        let others = terms.join(" and ");
        let Some(is_settled) = default_until.map(is_before) else {
            return Conditions { selected: others, recent: None, pruning_us, sent };
        };
        let recent = format!("{others} and not ({is_settled}) and ({due} <= now()) is not false");
        Conditions {
            selected: format!("{others} and {is_settled}"),
            recent: outbox.time().map(|_| recent),
            pruning_us,
            sent,
        }
    }
}

/// SQL expressions for the event time and the due time of the row `o`. Each is null if the table has no such column.
pub(crate) fn times(outbox: &Outbox) -> (String, String) {
    let typed = |time: Option<String>| format!("({})::timestamptz", time.as_deref().unwrap_or("null"));
    (typed(outbox.time()), typed(outbox.due_time()))
}
