//! An in-memory model of the quarantine table and the tasks on failed rows.

pub(crate) mod decisions;

use std::collections::{BTreeMap, BTreeSet};

use postrider_relay::quarantine::task::{ReplayProgress, RequestRow, Task, TaskOutput};
use postrider_relay::quarantine::{
    AggregateHash, NewRow, ParkedAggregate, PositionPage, Request, RowCause, Scope, StoredMessage, StoredRow,
};
use postrider_relay::{Lsn, OperatorAction, Position};

use self::decisions::Decisions;
use crate::wal::{Event, event};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Parked,
    Released,
    Delivered,
    Discarded,
    Waiting,
    Scheduled,
}

#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Row {
    pub(crate) event: Event,
    pub(crate) scope: Scope,
    pub(crate) state: State,
    /// The outbox row was unmappable.
    pub(crate) refused: bool,
    key: Option<AggregateHash>,
    pub(crate) committed_us: i64,
    pub(crate) due_us: Option<i64>,
    pub(crate) message: StoredMessage,
    command: Option<Position>,
    /// The last decision that changed the row.
    pub(crate) decision: Option<i64>,
    /// An operator has stopped its retry, so an automatic retry leaves it alone.
    is_held: bool,
    /// The application has cancelled it before its due time. The relay learns that only by not finding it when it is due.
    pub(crate) is_cancelled: bool,
    pub(crate) replay: Option<i64>,
    pub(crate) cause: Option<RowCause>,
    /// The row was pruned. It stays in the map for the oracle.
    pub(crate) deleted: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(crate) rows: BTreeMap<Position, Row>,
    pub(crate) database: Database,
    /// Read as many waiting rows as a task asks for, instead of a few.
    pub(crate) reads_fully: bool,
    /// The index entries of the spilled rows that were deleted, which remain until a vacuum.
    pub(crate) dead_entries: BTreeSet<(AggregateHash, Position)>,
    /// How many of those the reads have had to pass.
    pub(crate) dead_entries_read: usize,
}

/// What the tasks use apart from the quarantine's rows.
#[derive(Debug, Default)]
pub(crate) struct Database {
    pub(crate) now_us: i64,
    /// The rows of `postrider.command`.
    pub(crate) requests: Vec<RequestRow>,
    pub(crate) decisions: Decisions,
    /// What the relay has reported about replays.
    pub(crate) replays: Vec<ReplayProgress>,
}

impl Row {
    pub(crate) fn is_undelivered(&self) -> bool {
        matches!(self.state, State::Parked | State::Released)
    }

    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.state, State::Delivered | State::Discarded)
    }

    pub(crate) fn order_key(&self) -> Option<AggregateHash> {
        self.key.filter(|_| self.scope == Scope::Key)
    }
}

impl Table {
    /// Runs a task on the rows of failed events. `slot` is the slot's current and its persisted position.
    pub(crate) fn perform_on_failed(&mut self, task: &Task, slot: [Lsn; 2]) -> TaskOutput {
        let [slot, persisted] = slot;
        match task {
            Task::Open { positions } => self.open(*positions, slot),
            Task::Positions { after, positions } => TaskOutput::Positions(page(
                self.live_rows().map(|(at, _)| *at).filter(|at| at > after),
                *positions,
            )),
            Task::Request { action: OperatorAction::Retry, request, .. } => {
                let rows = self.selected(request, true, &[State::Parked]);
                let aggregates: BTreeSet<_> =
                    rows.iter().filter_map(|at| self.rows[at].order_key()).collect();
                self.move_to(&rows, State::Released, Some(request.position));
                TaskOutput::Changed { rows: rows.len() as u64, aggregates: aggregates.into_iter().collect() }
            }
            Task::Request { action: OperatorAction::Discard, request, .. } => {
                let rows = self.selected(request, false, &[State::Parked, State::Released]);
                self.move_to(&rows, State::Discarded, Some(request.position));
                TaskOutput::Changed {
                    rows: rows.len() as u64,
                    aggregates: self.free(&[&rows[..], &request.positions].concat()),
                }
            }
            Task::Request { action: OperatorAction::Park, request, .. } => {
                let rows = self.selected(request, true, &[State::Released]);
                self.move_to(&rows, State::Parked, Some(request.position));
                let keys = rows.iter().filter_map(|at| self.rows[at].order_key());
                let keys: BTreeSet<_> = keys.chain(request.aggregates.iter().copied()).collect();
                let released = |key: &AggregateHash| {
                    self.rows
                        .values()
                        .any(|row| row.state == State::Released && row.order_key() == Some(*key))
                };
                let aggregates = keys.into_iter().filter(|key| !released(key)).collect();
                TaskOutput::Changed { rows: rows.len() as u64, aggregates }
            }
            Task::AutoRetry => self.auto_retry(),
            Task::Refresh(refresh) => self.refresh(refresh),
            Task::Prune { after, .. } => {
                let rows = self.rows.iter_mut().filter(|(at, row)| !row.deleted && Some(**at) > *after);
                let mut looked = rows.filter(|(at, _)| at.commit_lsn < persisted);
                let (mut rows, mut next) = (0, None);
                for (at, row) in looked.by_ref().take(3) {
                    next = Some(*at);
                    row.deleted = row.is_finished();
                    rows += u64::from(row.deleted);
                }
                let next = next.filter(|_| looked.next().is_some());
                TaskOutput::Pruned { rows, requests: 0, next }
            }
            Task::Page { busy, busy_rows, rows, bytes } => {
                let wanted = |at: &Position, row: &Row| {
                    let free = row.order_key().is_none_or(|key| !busy.contains(&key));
                    row.state == State::Released && free && !busy_rows.contains(at)
                };
                let all = self.rows.iter().filter(|(at, row)| wanted(at, row));
                let mut all: Vec<_> = all.map(|(at, row)| released(*at, row)).collect();
                let count = fitting(all.iter().take(*rows), *bytes);
                let more = all.len() > count;
                all.truncate(count);
                TaskOutput::Page { rows: all, more }
            }
            Task::Delivered(positions) => {
                let now: Vec<_> =
                    positions.iter().filter(|at| self.rows[at].state != State::Delivered).copied().collect();
                self.move_to(&now, State::Delivered, None);
                TaskOutput::Changed { rows: now.len() as u64, aggregates: self.free(positions) }
            }
            Task::PutBack(put_back) => {
                let head = &self.rows[&put_back.position];
                let key = head.order_key().filter(|_| head.state == State::Released);
                let back = |(at, row): (&Position, &Row)| {
                    let selected = *at == put_back.position || (key.is_some() && row.order_key() == key);
                    (selected && row.state == State::Released).then_some(*at)
                };
                let rows: Vec<_> = self.rows.iter().filter_map(back).collect();
                self.move_to(&rows, State::Parked, None);
                TaskOutput::Done
            }
            other => panic!("{other:?} is not modelled"),
        }
    }

    /// The first parked aggregate or independent row that is neither unmappable nor held by an operator.
    pub(crate) fn next_automatic_retry(&self) -> Vec<Position> {
        let mut units = BTreeMap::<_, Vec<_>>::new();
        for (at, row) in self.rows.iter().filter(|(_, row)| row.is_undelivered()) {
            units.entry(row.order_key().ok_or(*at)).or_default().push(*at);
        }
        let is_eligible = |row: &Row| row.state == State::Parked && !row.refused && !row.is_held;
        let eligible = units.into_values().filter(|unit| unit.iter().all(|at| is_eligible(&self.rows[at])));
        eligible.min().unwrap_or_default()
    }

    fn auto_retry(&mut self) -> TaskOutput {
        let rows = self.next_automatic_retry();
        self.move_to(&rows, State::Released, None);
        let released = self.rows.values().filter(|row| row.state == State::Released);
        let aggregates: BTreeSet<_> = released.filter_map(Row::order_key).collect();
        TaskOutput::Changed { rows: rows.len() as u64, aggregates: aggregates.into_iter().collect() }
    }

    fn open(&self, positions: usize, slot: Lsn) -> TaskOutput {
        let mut parked: BTreeMap<AggregateHash, ParkedAggregate> = BTreeMap::new();
        for (at, row) in self.rows.iter().filter(|(_, row)| row.is_undelivered()) {
            let Some(key) = row.order_key() else { continue };
            let one = parked.entry(key).or_insert(ParkedAggregate { key, first: *at, releasing: false });
            one.releasing |= row.state == State::Released;
        }
        TaskOutput::Opened {
            parked: parked.into_values().collect(),
            discarded: self.discarded_aggregates(slot).collect(),
            erased: Box::new(self.database.decisions.erasures_after(0)),
            undelivered: self.rows.values().filter(|row| row.is_undelivered()).count() as u64,
            released: self.rows.values().any(|row| row.state == State::Released),
            page: page(self.live_rows().map(|(at, _)| *at).filter(|at| at.commit_lsn >= slot), positions),
        }
    }

    /// Returns whether the row was new.
    pub(crate) fn store(&mut self, new_row: &NewRow) -> bool {
        if let Some(row) = self.rows.get(&new_row.position) {
            assert!(!row.deleted, "{row:?} was deleted too early");
            return false;
        }
        assert!(
            !self.database.decisions.is_erased(new_row.position),
            "{new_row:?} is stored after its erasure"
        );
        let message_id = new_row.message.message_id.as_deref().expect("every event here has an id");
        let refused = new_row.message.event_type.is_none();
        let row = Row {
            event: Event { poison: refused, ..event(message_id) },
            scope: new_row.scope,
            state: if new_row.released { State::Released } else { State::Parked },
            refused,
            key: new_row.aggregate.as_ref().map(AggregateHash::of),
            committed_us: new_row.committed_us,
            message: new_row.message.clone(),
            due_us: None,
            command: None,
            decision: None,
            is_held: false,
            is_cancelled: false,
            replay: None,
            cause: None,
            deleted: false,
        };
        self.rows.insert(new_row.position, row);
        true
    }

    fn live_rows(&self) -> impl Iterator<Item = (&Position, &Row)> {
        self.rows.iter().filter(|(_, row)| !row.deleted)
    }

    /// The rows in `states` that a request selects. With `whole`, a row also selects the rest of its
    /// aggregate.
    fn selected(&self, request: &Request, whole: bool, states: &[State]) -> Vec<Position> {
        let named = |at: &Position| request.positions.contains(at);
        let keys: BTreeSet<_> =
            self.rows.iter().filter(|(at, _)| named(at)).filter_map(|(_, row)| row.order_key()).collect();
        let selected = |at: &Position, row: &Row| {
            let by_key = row
                .order_key()
                .is_some_and(|key| request.aggregates.contains(&key) || (whole && keys.contains(&key)));
            let before =
                *at < request.position && row.command.is_none_or(|command| command < request.position);
            states.contains(&row.state) && before && (by_key || named(at))
        };
        self.rows.iter().filter(|(at, row)| selected(at, row)).map(|(at, _)| *at).collect()
    }

    fn move_to(&mut self, rows: &[Position], state: State, command: Option<Position>) {
        for at in rows {
            let row = self.rows.get_mut(at).expect("it was found");
            row.state = state;
            row.command = command.or(row.command);
            if command.is_some() {
                row.is_held = state == State::Parked;
            }
        }
    }

    /// The aggregates of `rows` that have no undelivered row left.
    fn free(&self, rows: &[Position]) -> Vec<AggregateHash> {
        let keys: BTreeSet<_> = rows.iter().filter_map(|at| self.rows[at].order_key()).collect();
        let busy = |key: &AggregateHash| {
            self.rows.values().any(|row| row.is_undelivered() && row.order_key() == Some(*key))
        };
        keys.into_iter().filter(|key| !busy(key)).collect()
    }
}

/// How many of the rows a read returns that stops once their bodies take `bytes`. It always returns the first.
pub(crate) fn fitting<'a>(rows: impl Iterator<Item = &'a StoredRow>, bytes: usize) -> usize {
    let mut taken = 0;
    rows.take_while(|row| {
        let has_room = taken < bytes.max(1);
        taken += row.message.body.as_ref().map_or(0, bytes::Bytes::len);
        has_room
    })
    .count()
}

fn page(mut positions: impl Iterator<Item = Position>, max: usize) -> PositionPage {
    let page: Vec<_> = positions.by_ref().take(max).collect();
    PositionPage { positions: page, complete: positions.next().is_none() }
}

pub(crate) fn released(position: Position, row: &Row) -> StoredRow {
    StoredRow {
        position,
        scope: row.scope,
        aggregate: row.key,
        committed_us: row.committed_us,
        message: row.message.clone(),
        failure: None,
        replay: None,
        is_redirected: false,
    }
}
