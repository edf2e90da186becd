//! Extends the model of the quarantine table with the tasks on spilled and scheduled rows.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_relay::quarantine::task::{
    DueRow, RequestRow, RowCounts, Survey, SurveyResult, Task, TaskOutput, TaskResult,
};
use postrider_relay::quarantine::{AggregateHash, FailedRetry, NewRow, RowCause, Scope, StoredRow, Unit};
use postrider_relay::{Lsn, Position, Reason};

use crate::table::{State, Table, fitting, released};

/// The size of every row.
pub(crate) const ROW_BYTES: u64 = 500;

fn is_waiting(state: State) -> bool {
    matches!(state, State::Waiting | State::Scheduled)
}

impl Table {
    /// Runs a task. `slot` is the slot's current and its persisted position.
    pub(crate) fn perform_task(&mut self, task: &Task, slot: [Lsn; 2]) -> TaskResult {
        let (before, last_decision) = (self.counts(), self.database.decisions.last);
        if matches!(task, Task::Open { .. }) {
            self.database.decisions.start_session();
        }
        let output = match task {
            Task::Store(rows) if !rows[0].cause.is_waiting() => {
                let (omitted, rows) = self.database.decisions.omit_erased(rows);
                for row in &rows {
                    self.store(row);
                }
                let released = self.follow_heads(&rows);
                let keys = omitted.iter().filter_map(|row| row.aggregate.as_ref().map(AggregateHash::of));
                TaskOutput::Quarantined {
                    released,
                    free: keys.filter(|key| self.head(*key).is_none()).collect(),
                }
            }
            Task::Store(rows) => self.store_waiting(&self.database.decisions.omit_erased(rows).1),
            Task::Read { units, rows, bytes } => self.read(units, *rows, *bytes),
            Task::ReadDue { after, rows, bytes } => self.read_due(*after, *rows, *bytes),
            Task::Finish { delivered, failed, replays } => {
                self.database.replays.extend(replays);
                let entry = |at: &Position| Some((self.rows.get(at)?.order_key()?, *at));
                self.dead_entries.extend(delivered.iter().filter_map(entry));
                self.rows.retain(|at, row| !(delivered.contains(at) && is_waiting(row.state)));
                for (_, row) in self.rows.iter_mut().filter(|(at, _)| delivered.contains(at)) {
                    row.state = State::Delivered;
                }
                for (row, scope) in failed {
                    self.park_waiting(row, *scope);
                }
                TaskOutput::Done
            }
            Task::Survey(survey) => TaskOutput::Surveyed(Box::new(self.survey(survey))),
            Task::Recount { expected, last_decision: known } if *known != last_decision => {
                TaskOutput::Recounted { undelivered: *expected, parked: None }
            }
            // The list is always returned, so that the oracle would notice an aggregate that is unparked wrongly.
            Task::Recount { .. } => {
                let rows =
                    self.rows.values().filter(|row| matches!(row.state, State::Parked | State::Released));
                let parked = Some(rows.filter_map(crate::table::Row::order_key).collect());
                TaskOutput::Recounted { undelivered: before.quarantined.cast_unsigned(), parked }
            }
            _ => {
                return TaskResult {
                    output: self.perform_on_failed(task, slot),
                    change: RowCounts::default(),
                    last_decision,
                };
            }
        };
        let after = self.counts();
        let change = RowCounts {
            quarantined: after.quarantined - before.quarantined,
            spilled: after.spilled - before.spilled,
            spilled_bytes: after.spilled_bytes - before.spilled_bytes,
            scheduled: after.scheduled - before.scheduled,
        };
        TaskResult { output, change, last_decision }
    }

    pub(crate) fn counts(&self) -> RowCounts {
        let count =
            |state| i64::try_from(self.rows.values().filter(|row| row.state == state).count()).unwrap();
        RowCounts {
            quarantined: count(State::Parked) + count(State::Released),
            spilled: count(State::Waiting),
            spilled_bytes: count(State::Waiting) * ROW_BYTES.cast_signed(),
            scheduled: count(State::Scheduled),
        }
    }

    fn store_waiting(&mut self, rows: &[NewRow]) -> TaskOutput {
        for row in rows {
            if self.store(row) {
                let stored = self.rows.get_mut(&row.position).expect("it was just stored");
                stored.state = if row.due_us.is_some() { State::Scheduled } else { State::Waiting };
                (stored.due_us, stored.replay, stored.cause) = (row.due_us, row.replay, Some(row.cause));
            }
        }
        TaskOutput::Stored { now_us: self.database.now_us }
    }

    fn waiting_row(&self, at: Position) -> StoredRow {
        let row = &self.rows[&at];
        let failure = row.refused.then(|| (Reason::NullColumn, "no type".to_owned()));
        let is_redirected = row.cause == Some(RowCause::Replay);
        StoredRow { failure, replay: row.replay, is_redirected, ..released(at, row) }
    }

    /// Limits a read to `few` units or rows, as if the rows were large.
    fn limited(&self, wanted: usize, few: usize) -> usize {
        if self.reads_fully { wanted } else { wanted.min(few) }
    }

    fn read(&mut self, units: &[(Unit, Position)], rows: usize, bytes: usize) -> TaskOutput {
        let units = &units[..self.limited(units.len(), 4)];
        for (unit, from) in units {
            if let Unit::Aggregate(key) = unit {
                let entries = self.dead_entries.range((*key, *from)..);
                self.dead_entries_read += entries.take_while(|(other, _)| other == key).count();
            }
        }
        let of_unit = |(unit, from): &(Unit, Position)| {
            let found = self.rows.range(from..).filter(|(at, row)| match unit {
                Unit::Aggregate(key) => row.state == State::Waiting && row.order_key() == Some(*key),
                Unit::Row(position) => row.state == State::Scheduled && *at == position,
            });
            found.take(self.limited(rows, 3)).map(|(at, _)| self.waiting_row(*at)).collect::<Vec<_>>()
        };
        let mut found: Vec<StoredRow> = Vec::new();
        for (index, unit) in units.iter().enumerate() {
            found.extend(of_unit(unit));
            let count = fitting(found.iter(), bytes);
            if count < found.len() {
                // The size limit has excluded the unit's last rows, or the whole unit.
                let is_read = found.len() - count < of_unit(unit).len();
                found.truncate(count);
                return TaskOutput::Read { rows: found, units: index + usize::from(is_read) };
            }
        }
        TaskOutput::Read { rows: found, units: units.len() }
    }

    fn read_due(&mut self, after: Option<DueRow>, rows: usize, bytes: usize) -> TaskOutput {
        let scheduled = self.rows.iter().filter(|(_, row)| row.state == State::Scheduled);
        let scheduled = scheduled.filter_map(|(at, row)| Some(DueRow { due_us: row.due_us?, position: *at }));
        let mut later: Vec<_> = scheduled.filter(|row| Some(*row) > after).collect();
        later.sort();
        let now_us = self.database.now_us;
        let due = later.iter().take(self.limited(rows, 3)).filter(|row| row.due_us <= now_us);
        let due: Vec<_> = due.map(|row| released(row.position, &self.rows[&row.position])).collect();
        let (due, rest) = later.split_at(fitting(due.iter(), bytes));
        let wait = |row: &DueRow| Duration::from_micros((row.due_us - now_us).max(0).cast_unsigned());
        let mut rows = Vec::new();
        for DueRow { position, .. } in due {
            match self.rows.get_mut(position).filter(|row| row.is_cancelled) {
                Some(row) => row.state = State::Discarded,
                None => rows.push(self.waiting_row(*position)),
            }
        }
        TaskOutput::Due { rows, last: due.last().copied(), wait: rest.first().map(wait) }
    }

    fn park_waiting(&mut self, failed: &FailedRetry, scope: Scope) {
        let head = self.rows.get_mut(&failed.position).expect("a failed row exists");
        if is_waiting(head.state) {
            (head.state, head.scope) = (State::Parked, scope);
        }
        let key = head.order_key().filter(|_| scope == Scope::Key);
        for row in self.rows.values_mut().filter(|row| row.state == State::Waiting && row.order_key() == key)
        {
            row.state = State::Parked;
        }
    }

    /// The position and the commit time of the first spilled row.
    pub(crate) fn oldest_spilled(&self, from: Position) -> Option<(Position, i64)> {
        let oldest = self.rows.range(from..).find(|(_, row)| row.state == State::Waiting);
        oldest.map(|(at, row)| (*at, row.committed_us))
    }

    fn survey(&mut self, survey: &Survey) -> SurveyResult {
        if survey.cancellations_after.is_some() {
            let cancelled =
                self.rows.values_mut().filter(|row| row.is_cancelled && row.state == State::Scheduled);
            cancelled.for_each(|row| row.state = State::Discarded);
        }
        let oldest_from = survey.oldest_from.or(survey.aggregates.then(Position::default));
        let scheduled = self.rows.values().filter(|row| row.state == State::Scheduled);
        let late_us =
            scheduled.filter_map(|row| u64::try_from(self.database.now_us - row.due_us?).ok()).max();
        let mut aggregates = BTreeMap::new();
        for (at, row) in self.rows.iter().filter(|(_, row)| survey.aggregates && row.state == State::Waiting)
        {
            let key = row.order_key().expect("a waiting row has an aggregate");
            aggregates.entry(key).or_insert((key, *at, 0)).2 += 1;
        }
        let is_wanted = |request: &&RequestRow| {
            request.verb == "cancel_replay"
                || survey.requests_except.as_ref().is_some_and(|ids| !ids.contains(&request.id))
        };
        let decisions = self.database.decisions.requests.iter();
        let decisions =
            decisions.filter(|request| survey.decisions_after.is_some_and(|id| request.id > id)).take(2);
        SurveyResult {
            aggregates: aggregates.into_values().collect(),
            counts: survey.counts.then(|| self.counts()),
            requests: self.database.requests.iter().filter(is_wanted).chain(decisions).cloned().collect(),
            oldest: oldest_from.and_then(|from| self.oldest_spilled(from)),
            lateness: Duration::from_micros(late_us.unwrap_or(0)),
            ..SurveyResult::default()
        }
    }
}
