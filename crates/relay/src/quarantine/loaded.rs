//! The rows that have been read back from the table, whether they are released, spilled or scheduled.
//!
//! A [`Unit`] is read only while none of its rows is loaded, which keeps them in order. A row counts as loaded until its
//! new state is committed, or until it is evicted unsent. Loaded rows have their own memory limit, so they make progress
//! even when the stream's buffer is full.

use std::collections::{BTreeMap, VecDeque};

use super::row::{StoredRow, Unit};
use crate::context::Context;
use crate::mapping::UnmappableRow;
use crate::message::{AggregateHash, Reason, StoredMessage};
use crate::pgoutput::Position;
use crate::publish::{AckTarget, DeliveryFailure, OutstandingEvent, RetriedRow};

/// A read returns at most this many rows and bytes. Loaded rows are older than live events and are therefore sent first,
/// so larger values would delay live events.
pub(super) const READ_ROWS: usize = 512;
pub(super) const READ_BYTES: usize = 1 << 20;

const NO_BODY: &str =
    "the message of an extra route was too large or unreadable and was not stored: replay the event";

/// For each of some evicted units, its first row and the number of that row's messages that are delivered.
pub(super) type Heads = BTreeMap<Unit, (Position, u16)>;

/// The loaded rows of one reader, which keeps a `T` for each unit.
#[derive(Debug, Default)]
pub(super) struct LoadedRows<T = ()> {
    /// The number of loaded rows of each unit.
    units: BTreeMap<Unit, (usize, T)>,
    rows: usize,
    bytes: usize,
}

impl<T: Default> LoadedRows<T> {
    /// Rebuilds the events of the units that are not loaded, each unit's in the order of its rows.
    pub(super) fn events_of(
        &self,
        cx: &Context,
        rows: Vec<StoredRow>,
        target: fn(Option<AggregateHash>) -> AckTarget,
        heads: &Heads,
    ) -> BTreeMap<Unit, VecDeque<OutstandingEvent>> {
        let mut units = BTreeMap::<_, VecDeque<_>>::new();
        // A scheduled row is read twice if the database's clock has gone back.
        for row in rows.into_iter().filter(|row| !self.contains(row.unit())) {
            let (unit, target) = (row.unit(), target(row.order_key()));
            let head = heads.get(&unit).filter(|(position, _)| *position == row.position);
            let event = to_event(row, target, cx.settings.mapping.message_bytes_max);
            units
                .entry(unit)
                .or_default()
                .push_back(event.skip_delivered(head.map_or(0, |(_, messages)| *messages)));
        }
        units
    }

    /// Counts a unit from [`Self::events_of`] as loaded.
    pub(super) fn add(&mut self, unit: Unit, events: &VecDeque<OutstandingEvent>) {
        self.units.insert(unit, (events.len(), T::default()));
        self.rows += events.len();
        self.bytes += events.iter().map(|event| event.bytes).sum::<usize>();
    }

    /// Forgets a row. Returns its unit's `T` if it was the last one.
    pub(super) fn remove(&mut self, row: &RetriedRow) -> Option<T> {
        self.rows -= 1;
        self.bytes -= row.bytes;
        let (rows, _) = self.unit_mut(unit_of(row));
        *rows -= 1;
        if *rows > 0 {
            return None;
        }
        self.units.remove(&unit_of(row)).map(|(_, state)| state)
    }

    /// The number of a loaded unit's rows, and its `T`.
    pub(super) fn unit_mut(&mut self, unit: Unit) -> &mut (usize, T) {
        self.units.get_mut(&unit).expect("the unit of a loaded row is loaded")
    }

    /// Whether a row of the unit is being sent, or its outcome has yet to be recorded.
    pub(super) fn contains(&self, unit: Unit) -> bool {
        self.units.contains_key(&unit)
    }

    pub(super) fn units(&self) -> impl Iterator<Item = Unit> {
        self.units.keys().copied()
    }

    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the rows take no more than this percentage of a full read.
    pub(super) fn is_within(&self, percent: usize) -> bool {
        self.rows <= READ_ROWS * percent / 100 && self.bytes <= READ_BYTES * percent / 100
    }
}

pub(super) fn unit_of(row: &RetriedRow) -> Unit {
    row.order_key.map_or(Unit::Row(row.position), Unit::Aggregate)
}

/// Rebuilds an event from its row. If the stored message is still invalid, the event starts out as failed.
fn to_event(row: StoredRow, target: AckTarget, message_bytes_max: usize) -> OutstandingEvent {
    let StoredRow { position, committed_us, mut message, failure, replay, is_redirected, .. } = row;
    let complete = |stored: StoredMessage| {
        let message = stored.complete(position, message_bytes_max);
        message.map_err(|(reason, detail)| UnmappableRow::new(reason, detail))
    };
    let more = std::mem::take(&mut message.further).into_iter().rev().map(|stored| match stored.body {
        None => Err(UnmappableRow::new(Reason::MessageTooLarge, NO_BODY.to_owned())),
        Some(_) => complete(stored),
    });
    let mut event = OutstandingEvent::new(position, complete(message), more.collect(), target, committed_us);
    (event.replay, event.is_redirected) = (replay, is_redirected);
    if let Some((reason, detail)) = failure {
        event.failure = Some(Box::new(DeliveryFailure::of_message(reason, detail)));
    }
    event
}
