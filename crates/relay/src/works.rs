//! What is to be done on the quarantine table, in order.
//!
//! Invariants: one piece of work is under way at a time, and is done again until its end was seen; rows are stored
//! before a request that was read behind them is followed; what owes the slot pays only when its work is done; a
//! request that takes rows away is followed only when none of them is on its way to the broker.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::ledger::Ticket;
use crate::lsn::Position;
use crate::parked::{POSITIONS, Parked};
use crate::pending::Condemned;
use crate::quarantine::{AggregateHash, Job, JobId, NewRow};
use crate::releases::{Delivery, Releases};

/// Rows of one transaction, and the bytes of bodies behind which it ends.
const STORE_ROWS: usize = 500;
const STORE_BYTES: usize = 4 << 20;

/// How often what was kept long enough is looked for. It has no deadline of its own: the relay is polled often.
const PRUNE_EVERY: Duration = Duration::from_secs(3600);

/// One thing that waits for its turn.
#[derive(Debug)]
pub(crate) enum Item {
    /// An event to store.
    Row(Box<Condemned>),
    /// An operator's request; it owes the slot, and holds so many bytes.
    Request(Job, Ticket, usize),
    /// A released row that has failed, and those of its aggregate that are given up with it.
    PutBack(Job, Vec<Delivery>),
}

/// Who waits for the work under way.
#[derive(Debug)]
pub(crate) enum Waiting {
    Nobody,
    Rows(Vec<Condemned>),
    Request(Ticket, usize),
    Deliveries(Vec<Delivery>),
}

#[derive(Debug)]
struct UnderWay {
    id: JobId,
    work: Arc<Job>,
    waiting: Waiting,
}

/// What may be begun now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowed {
    /// The stream is read on, so that what is known of the table matters.
    pub(crate) reads: bool,
    /// Released rows can be sent.
    pub(crate) pages: bool,
    /// What [`Works::recall`] named is not on its way any more.
    pub(crate) recalled: bool,
    /// How long settled rows are kept, if they are ever deleted.
    pub(crate) retention: Option<Duration>,
}

/// The work to be done.
#[derive(Debug, Default)]
pub(crate) struct Works {
    items: VecDeque<Item>,
    under_way: Option<UnderWay>,
    /// Rows that wait to be stored, or are being stored, by aggregate.
    rows: HashMap<AggregateHash, usize>,
    /// Failures in a row, and when the work is done again.
    failures: u32,
    again: Option<Duration>,
    /// The rows that the first item takes away have been named.
    recalling: bool,
    /// When settled rows are looked for again, and behind which row.
    prune_due: Duration,
    prune_after: Option<Position>,
    last: u64,
    turn: u8,
}

impl Works {
    pub(crate) fn push(&mut self, item: Item) {
        if let Item::Row(row) = &item
            && let Some(key) = row.key
        {
            *self.rows.entry(key).or_default() += 1;
        }
        match item {
            // Requests that wait have not been followed, and shall find it parked.
            Item::PutBack(..) => self.push_front(item),
            Item::Row(_) | Item::Request(..) => self.items.push_back(item),
        }
    }

    fn push_front(&mut self, item: Item) {
        self.recalling = false;
        self.items.push_front(item);
    }

    /// The next item takes rows away: which; told once. They must be taken back, and the item waits for that.
    pub(crate) fn recall(&mut self) -> Option<&Job> {
        let recalls = self.under_way.is_none() && !self.recalling;
        let work = self.items.front().filter(|_| recalls).and_then(taken_away)?;
        self.recalling = true;
        Some(work)
    }

    /// The session is over: who waited is void, and an answer still to come is nobody's.
    pub(crate) fn void(&mut self) {
        *self = Self { last: self.last, ..Self::default() };
    }

    /// The next work, if none is under way.
    pub(crate) fn poll(
        &mut self,
        now: Duration,
        parked: &Parked,
        releases: &mut Releases,
        allowed: Allowed,
    ) -> Option<(JobId, Arc<Job>)> {
        if let Some(under_way) = &mut self.under_way {
            self.again.take_if(|again| *again <= now)?;
            self.last += 1;
            under_way.id = JobId(self.last);
            return Some((under_way.id, Arc::clone(&under_way.work)));
        }
        let (work, waiting) = self.next(now, parked, releases, allowed)?;
        self.last += 1;
        let (id, work) = (JobId(self.last), Arc::new(work));
        self.under_way = Some(UnderWay { id, work: Arc::clone(&work), waiting });
        Some((id, work))
    }

    fn next(
        &mut self,
        now: Duration,
        parked: &Parked,
        releases: &mut Releases,
        allowed: Allowed,
    ) -> Option<(Job, Waiting)> {
        let Allowed { reads, pages, recalled, retention } = allowed;
        if !parked.is_open() {
            return reads.then_some((Job::Open { positions: POSITIONS }, Waiting::Nobody));
        }
        if let Some(after) = parked.wants_positions().filter(|_| reads) {
            return Some((Job::Positions { after, positions: POSITIONS }, Waiting::Nobody));
        }
        let taken_away = self.items.front().and_then(taken_away).is_some();
        // In turn, so that a steady stream of rows does not keep those of the table from being sent.
        for _ in 0..3 {
            self.turn = (self.turn + 1) % 3;
            let next = match self.turn {
                0 if pages && !taken_away => releases.page().map(|page| (page, Waiting::Nobody)),
                0 => None,
                1 => delivered(releases.take_delivered()),
                _ if taken_away && !(self.recalling && recalled) => None,
                _ => self.item(parked, releases),
            };
            if next.is_some() {
                return next;
            }
        }
        let keep = retention.filter(|_| reads && self.items.is_empty() && self.prune_due <= now)?;
        Some((Job::Prune { after: self.prune_after, keep }, Waiting::Nobody))
    }

    fn item(&mut self, parked: &Parked, releases: &mut Releases) -> Option<(Job, Waiting)> {
        let settles = matches!(self.items.front()?, Item::PutBack(..) | Item::Request(..));
        // What was confirmed before is marked before, so that it is not parked, or given up, with the rest.
        if settles && let Some(first) = delivered(releases.take_delivered()) {
            return Some(first);
        }
        self.recalling = false;
        match self.items.pop_front()? {
            Item::Row(row) => Some(self.store(*row, parked)),
            Item::Request(work, ticket, bytes) => Some((work, Waiting::Request(ticket, bytes))),
            Item::PutBack(work, rows) => Some((work, Waiting::Deliveries(rows))),
        }
    }

    fn store(&mut self, first: Condemned, parked: &Parked) -> (Job, Waiting) {
        let mut bytes = first.pending.bytes;
        let mut rows = vec![first];
        while rows.len() < STORE_ROWS
            && bytes < STORE_BYTES
            && matches!(self.items.front(), Some(Item::Row(_)))
        {
            let Some(Item::Row(row)) = self.items.pop_front() else { unreachable!("it was looked at") };
            bytes += row.pending.bytes;
            rows.push(*row);
        }
        let parkings = rows.iter().map(|row| parking(row, parked)).collect();
        (Job::Store(parkings), Waiting::Rows(rows))
    }

    /// The work is done: who waited for it. `None` for work that is not under way any more.
    pub(crate) fn done(&mut self, id: JobId) -> Option<(Arc<Job>, Waiting)> {
        let under_way = self.under_way.take_if(|under_way| under_way.id == id && self.again.is_none())?;
        self.failures = 0;
        if let Waiting::Rows(rows) = &under_way.waiting {
            for key in rows.iter().filter_map(|row| row.key) {
                if let Entry::Occupied(mut waiting) = self.rows.entry(key) {
                    *waiting.get_mut() -= 1;
                    if *waiting.get() == 0 {
                        waiting.remove();
                    }
                }
            }
        }
        Some((under_way.work, under_way.waiting))
    }

    /// The work's end was not seen; `wait` tells from the failures in a row when it is done again.
    pub(crate) fn failed(&mut self, now: Duration, id: JobId, wait: impl FnOnce(u32) -> Duration) {
        let is_prune =
            |under_way: &mut UnderWay| under_way.id == id && matches!(*under_way.work, Job::Prune { .. });
        if self.under_way.take_if(is_prune).is_some() {
            // Nobody waits for it.
            self.pruned(now, None);
        } else if self.under_way.as_ref().is_some_and(|under_way| under_way.id == id) && self.again.is_none()
        {
            self.failures = self.failures.saturating_add(1);
            self.again = Some(wait(self.failures));
        }
    }

    /// Settled rows were looked for, up to this one if there may be more.
    pub(crate) fn pruned(&mut self, now: Duration, next: Option<Position>) {
        self.prune_after = next;
        if next.is_none() {
            self.prune_due = now + PRUNE_EVERY;
        }
    }

    /// Whether the last attempt has failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Whether anything waits for the table.
    pub(crate) fn owes(&self) -> bool {
        let waiting =
            self.under_way.as_ref().is_some_and(|under_way| !matches!(under_way.waiting, Waiting::Nobody));
        waiting || !self.items.is_empty()
    }

    /// Whether an event of the aggregate waits to be stored.
    pub(crate) fn stores(&self, key: AggregateHash) -> bool {
        self.rows.contains_key(&key)
    }

    /// When failed work is done again.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.again
    }
}

/// The request, if it takes away rows that may be on their way.
fn taken_away(item: &Item) -> Option<&Job> {
    match item {
        Item::Request(work @ (Job::Discard(_) | Job::Park(_)), ..) => Some(work),
        Item::Request(..) | Item::Row(_) | Item::PutBack(..) => None,
    }
}

fn delivered(rows: Vec<Delivery>) -> Option<(Job, Waiting)> {
    let positions: Vec<_> = rows.iter().map(|row| row.position).collect();
    (!rows.is_empty()).then_some((Job::Delivered(positions), Waiting::Deliveries(rows)))
}

fn parking(row: &Condemned, parked: &Parked) -> NewRow {
    let Condemned { pending, aggregate, key, scope, poison } = row;
    NewRow {
        position: pending.position,
        scope: *scope,
        released: key.is_some_and(|key| parked.is_releasing(key)),
        reason: poison.reason,
        detail: poison.detail.clone(),
        attempts: pending.attempts,
        aggregate: aggregate.clone(),
        committed_us: pending.committed_us,
        draft: pending.draft(),
    }
}
