//! Events that wait in the quarantine table without having failed: spilled events and scheduled events.
//!
//! A *spilled* aggregate has left the scheduler with all its events, at a moment when none was in flight. Its later
//! events follow it into the table until the last row is delivered, so the table alone determines its order. A
//! *scheduled* event is stored alone and is read when the database's clock says that it is due.
//!
//! Rows are read in [`Unit`]s, which take turns within a fixed amount of memory. A unit whose first event is
//! rejected leaves memory again and waits for its route, so a full queue cannot use up that memory.
//!
//! Cancellations are read from a table and not from the slot, so they survive the loss of the slot.

mod read_back;
mod spill;
mod store;
mod survey;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::loaded::{Heads, LoadedRows};
use super::row::Unit;
use super::store::EventToStore;
use super::task::{DueRow, RowCounts, Task};
use super::turns::Turns;
use crate::context::{Context, Now};
use crate::message::AggregateHash;
use crate::pgoutput::Position;

use read_back::{Finished, LoadedUnit};
use spill::Pressure;
use store::Unstored;
use survey::SurveyTimer;

/// The waiting rows of one replication session.
#[derive(Debug, Default)]
pub(super) struct WaitingRows {
    /// The value of `limits.spill_bytes`.
    limit: u64,
    /// The spilled aggregates. There may be millions, and a hash table would double its size when it grows.
    spilled: BTreeMap<AggregateHash, SpilledAggregate>,
    /// Spilled events that are not stored yet, in order. They stay here while the table is at its limit.
    unstored: VecDeque<EventToStore>,
    /// Scheduled and replayed events that are not stored yet. The limit does not apply to them. Each precedes the events
    /// of its aggregate that are in `unstored`.
    unstored_exempt: VecDeque<EventToStore>,
    /// Each aggregate's events in those two queues and in the running task.
    unstored_by_key: BTreeMap<AggregateHash, Unstored>,
    /// The events of the running [`Task::Store`].
    storing: Vec<EventToStore>,
    /// The units that have rows in the table and none in memory.
    turns: Turns,
    loaded: LoadedRows<LoadedUnit>,
    /// The evicted units whose first row has a delivered message.
    partly_delivered: Heads,
    finished: Finished,
    /// What the running [`Task::Finish`] writes.
    finishing: Option<Finished>,
    /// When `finished` is written at the latest.
    finish_at: Option<Duration>,
    /// Scheduled rows up to this one are delivered, loaded or in `turns`.
    last_due: Option<DueRow>,
    /// When to look for scheduled rows after `last_due`.
    next_due: Option<Duration>,
    /// When the next stored row falls due. It is cleared when the database has been asked about that moment.
    first_due: Option<Duration>,
    counts: RowCounts,
    survey: SurveyTimer,
    pressure: Pressure,
    round_robin: u8,
}

#[derive(Clone, Copy, Debug)]
struct SpilledAggregate {
    /// A lower bound for the positions of the rows that are not loaded. It spares each read from passing the index
    /// entries of all rows that were deleted before.
    cursor: PackedPosition,
    /// The number of its rows in the table.
    rows: u32,
}

/// A position without padding, which makes [`SpilledAggregate`] a third smaller.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
struct PackedPosition(u64, u32);

impl SpilledAggregate {
    fn new(cursor: Position, rows: u32) -> Self {
        Self { cursor: PackedPosition(cursor.commit_lsn.0, cursor.index), rows }
    }

    fn cursor(self) -> Position {
        Position { commit_lsn: crate::pgoutput::Lsn(self.cursor.0), index: self.cursor.1 }
    }

    fn set_cursor(&mut self, cursor: Position) {
        *self = Self::new(cursor, self.rows);
    }
}

/// The spilled and scheduled events, for metrics and the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitingStats {
    /// The number of spilled events in the table.
    pub spilled_events: u64,
    /// Their size, which `limits.spill_bytes` limits.
    pub spilled_bytes: u64,
    /// The aggregates whose new events are spilled.
    pub spilled_aggregates: usize,
    /// The commit time of the oldest spilled event, in microseconds since the Unix epoch.
    pub spilled_since_us: Option<i64>,
    /// Spilling is enabled, but the table has no room for more events.
    pub is_at_limit: bool,
    /// The number of scheduled events that are neither delivered nor cancelled.
    pub scheduled_events: u64,
    /// For how long the oldest of those had been due at the last survey, by the database's clock.
    pub lateness: Duration,
    /// The monotonic time at which a stored event falls due. It is in the past while the database does not answer.
    pub(crate) first_due: Option<Duration>,
    /// The earliest due time of the events that are not stored yet, in microseconds since the Unix epoch.
    pub(crate) unstored_due_us: Option<i64>,
    /// An event has had a due time without an offset.
    pub saw_due_without_offset: bool,
}

impl WaitingStats {
    /// For how long the oldest undelivered event has been due, whether or not it is stored.
    pub fn lateness_at(&self, now: Now) -> Duration {
        let stored = self.first_due.map(|due| now.mono.saturating_sub(due));
        let unstored = self.unstored_due_us.map(|due_us| now.since(due_us));
        stored.max(unstored).unwrap_or_default().max(self.lateness)
    }
}

impl WaitingRows {
    pub(super) fn new(limit: u64) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Starts a session. The first survey loads the spilled aggregates again.
    pub(super) fn reset(&mut self) {
        *self = Self::new(self.limit);
    }

    /// Whether the spilled aggregates are known, so that an event may be read.
    pub(super) fn is_loaded(&self) -> bool {
        self.survey.has_run()
    }

    /// Whether a row of the unit is being sent, or its outcome has yet to be recorded.
    pub(super) fn is_unit_loaded(&self, unit: Unit) -> bool {
        self.loaded.contains(unit)
    }

    /// The positions of the loaded scheduled rows.
    pub(super) fn loaded_independent_rows(&self) -> impl Iterator<Item = Position> {
        self.loaded
            .units()
            .filter_map(|unit| if let Unit::Row(position) = unit { Some(position) } else { None })
    }

    /// Returns the next task on waiting rows. The kinds of task take turns, so that storing a large backlog does
    /// not keep it from being delivered.
    pub(super) fn next_task(
        &mut self,
        cx: &mut Context,
        now: Duration,
        is_reading: bool,
        can_publish: bool,
    ) -> Option<Task> {
        if !self.is_loaded() {
            return is_reading.then(|| self.next_survey(cx, now)).flatten();
        }
        for _ in 0..5 {
            self.round_robin = (self.round_robin + 1) % 5;
            let next = match self.round_robin {
                0 => self.next_store(),
                1 => self.next_finish(cx, now, !is_reading),
                2 if can_publish => self.next_read(now),
                3 if can_publish => self.next_due_read(now),
                4 if is_reading || self.survey.is_forced => self.next_survey(cx, now),
                _ => None,
            };
            if next.is_some() {
                return next;
            }
        }
        None
    }

    /// Applies the change that a task has made to the numbers of rows.
    pub(super) fn count(&mut self, change: RowCounts) {
        self.counts += change;
    }

    /// Whether a write is running or could start now, which a shutdown should wait for.
    pub(super) fn has_pending_writes(&self) -> bool {
        !self.unstored_exempt.is_empty()
            || !self.storing.is_empty()
            || !self.finished.is_empty()
            || self.finishing.is_some()
            || (!self.unstored.is_empty() && self.room() > 0)
    }

    /// The times at which a task or an inspection of the buffer becomes due.
    pub(super) fn deadlines(&self) -> impl Iterator<Item = Duration> {
        [self.finish_at, self.next_due, self.turns.deadline(), self.pressure.deadline()].into_iter().flatten()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        // A B-tree is about two thirds full, and each aggregate also has a place in `turns`.
        let entry = size_of::<(AggregateHash, SpilledAggregate)>() * 3 / 2 + size_of::<Unit>();
        let partly_delivered = self.partly_delivered.len() * size_of::<(Unit, Position, u16)>() * 3 / 2;
        self.loaded.bytes() + self.spilled.len() * entry + partly_delivered
    }

    pub(super) fn stats(&self) -> WaitingStats {
        let number = |count: i64| u64::try_from(count).unwrap_or_default();
        let RowCounts { spilled, spilled_bytes, scheduled, .. } = self.counts;
        WaitingStats {
            spilled_events: number(spilled),
            spilled_bytes: number(spilled_bytes),
            spilled_aggregates: self.spilled.len(),
            spilled_since_us: self.survey.oldest_us.filter(|_| spilled > 0),
            is_at_limit: self.limit > 0 && self.room() == 0,
            scheduled_events: number(scheduled),
            lateness: if scheduled > 0 { self.survey.lateness } else { Duration::ZERO },
            first_due: self.first_due.filter(|_| scheduled > 0),
            unstored_due_us: self
                .unstored_exempt
                .iter()
                .chain(&self.storing)
                .filter_map(|row| row.due_us)
                .min(),
            saw_due_without_offset: false,
        }
    }

    /// How many more bytes may be spilled.
    fn room(&self) -> u64 {
        self.limit.saturating_sub(u64::try_from(self.counts.spilled_bytes).unwrap_or(0))
    }

    /// Lets the aggregate's new events go to the scheduler again if none of its events is left here.
    fn forget_if_empty(&mut self, key: AggregateHash) {
        let has_rows = self.spilled.get(&key).is_some_and(|aggregate| aggregate.rows > 0);
        if !has_rows && !self.unstored_by_key.contains_key(&key) {
            self.spilled.remove(&key);
        }
    }
}
