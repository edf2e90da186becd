//! Simulates an operator, who makes decisions about stored events and replays old ones.

use std::collections::BTreeSet;

use postrider_relay::quarantine::task::RequestRow;
use postrider_relay::{Lsn, Position};

use crate::faults::Faults;
use crate::oracle::Oracle;
use crate::table::decisions::Action;
use crate::table::{State, Table};
use crate::wal::{Command, Event, REPLAYED, Wal, is_replayed};

pub(crate) struct Operator {
    /// The commands are of a release before 0.4, so they only submit requests through the WAL.
    is_old: bool,
    requests: u32,
    /// The replay that can be cancelled.
    replay: Option<u32>,
}

impl Operator {
    pub(crate) fn new(is_old: bool) -> Self {
        Self { is_old, requests: 0, replay: None }
    }

    /// Cancels, erases or sends a random row, or discards its aggregate. The application may cancel the row instead.
    pub(crate) fn intervene(
        &mut self,
        faults: &mut Faults,
        table: &mut Table,
        wal: &mut Wal,
        in_flight: &[Position],
    ) {
        let mut rows: Vec<_> =
            table.rows.iter().filter(|(_, row)| !row.is_finished() && !row.is_cancelled).collect();
        // Rows in flight are rare, so they take priority.
        if rows.iter().any(|(at, _)| in_flight.contains(at)) {
            rows.retain(|(at, _)| in_flight.contains(at));
        }
        let Some((&at, row)) = faults.random.choice(rows).filter(|_| !self.is_old) else { return };
        if row.state == State::Scheduled
            && row.due_us > Some(table.database.now_us)
            && faults.random.u32(..4) == 0
        {
            faults.count("waiting: row cancelled by the application");
            table.rows.entry(at).and_modify(|row| row.is_cancelled = true);
            return;
        }
        if is_replayed(row.event.aggregate) {
            faults.count("replay: decision about a copy");
        }
        let (fault, action, key) = match (row.state, row.order_key(), faults.random.u32(..3)) {
            (State::Scheduled, _, 0) => ("decision: row cancelled", Action::Cancel, None),
            (State::Scheduled, _, 1) => ("decision: row sent early", Action::Retry, None),
            (State::Parked | State::Released, Some(key), 0) => {
                ("decision: aggregate discarded", Action::Discard, Some(key))
            }
            _ => ("decision: row erased", Action::Erase, None),
        };
        faults.count(fault);
        self.requests += 1;
        table.decide(self.requests, action, key.as_slice(), key.is_none().then_some(at).as_slice(), wal);
    }

    /// Erases a recent event or its aggregate, wherever the events are.
    pub(crate) fn erase(
        &mut self,
        faults: &mut Faults,
        oracle: &mut Oracle,
        table: &mut Table,
        wal: &mut Wal,
    ) {
        let event = wal.events().nth_back(faults.random.usize(..20));
        let Some((_, event)) = event.filter(|_| !self.is_old) else { return };
        faults.count("decision: unstored events erased");
        self.requests += 1;
        let selected = table.erase_unstored(self.requests, event, faults.random.bool(), wal);
        oracle.erased(selected.iter().map(|(_, event)| *event));
        let stored: Vec<_> =
            selected.iter().map(|(at, _)| *at).filter(|at| table.rows.contains_key(at)).collect();
        if !stored.is_empty() {
            self.requests += 1;
            table.decide(self.requests, Action::Erase, &[], &stored, wal);
        }
    }

    /// Replays a few events of two aggregates that are older than the slot, or cancels the last replay.
    pub(crate) fn replay(
        &mut self,
        faults: &mut Faults,
        oracle: &mut Oracle,
        table: &mut Table,
        wal: &mut Wal,
    ) {
        self.requests += 1;
        if let Some(id) = self.replay.take().filter(|_| faults.random.bool()) {
            faults.count("replay cancelled");
            let (verb, argument) =
                ("cancel_replay", format!(r#"{{"slot": "postrider", "from": {id}, "to": {id}}}"#));
            let (verb_text, by) = (verb.to_owned(), "operator".to_owned());
            table.database.requests.push(RequestRow {
                id: self.requests.into(),
                verb: verb_text,
                argument: argument.clone(),
                by,
            });
            wal.commit_with(Vec::new(), Some(Command { id: self.requests, verb, argument }));
            return oracle.replay_cancelled(id, Lsn(wal.end));
        }
        faults.count("replay submitted");
        let id = *self.replay.insert(self.requests);
        for number in 0..faults.random.u32(1..7) {
            self.requests += 1;
            let event = Event { aggregate: REPLAYED + id + number % 2, seq: 1 + number / 2, poison: false };
            wal.commit_with(Vec::new(), Some(Command::replay(self.requests, id, event)));
            oracle.replayed(event, id, wal.transactions.last().unwrap().commit_lsn);
        }
    }

    /// Submits a random request for one row or for all.
    pub(crate) fn ask(&mut self, faults: &mut Faults, table: &mut Table, wal: &mut Wal) {
        let of = |state: State| -> Vec<Position> {
            let rows = table.rows.iter().filter(|(_, row)| row.state == state);
            rows.map(|(at, _)| *at).collect()
        };
        // Released rows are rare, so they take priority.
        let released = of(State::Released);
        let state = if released.is_empty() { State::Parked } else { State::Released };
        let rows = if released.is_empty() { of(State::Parked) } else { released };
        if rows.is_empty() {
            return;
        }
        let all = faults.random.bool();
        let one = rows[faults.random.usize(..rows.len())];
        let positions = if all { rows } else { vec![one] };
        let verb = match (state, faults.random.u32(..4)) {
            (State::Released, 0..2) => {
                faults.count("quarantine: discard during a retry");
                "discard"
            }
            (State::Released, _) => "park",
            (_, 0) => "discard",
            _ => "retry",
        };
        self.request(verb, &positions, faults, table, wal);
    }

    /// Discards the unmappable rows or, if there are none, retries the rest.
    pub(crate) fn clear(&mut self, faults: &mut Faults, table: &mut Table, wal: &mut Wal) {
        let parked = |refused: bool| {
            let rows = table.rows.iter();
            let rows = rows.filter(|(_, row)| row.state == State::Parked && row.refused == refused);
            rows.map(|(at, _)| *at).collect::<Vec<_>>()
        };
        let (refused, parked) = (parked(true), parked(false));
        if !refused.is_empty() {
            self.request("discard", &refused, faults, table, wal);
        } else if !parked.is_empty() {
            self.request("retry", &parked, faults, table, wal);
        }
    }

    fn request(
        &mut self,
        verb: &'static str,
        positions: &[Position],
        faults: &mut Faults,
        table: &mut Table,
        wal: &mut Wal,
    ) {
        let (fault, action) = match verb {
            "retry" => ("quarantine: retry requested", Action::Retry),
            "park" => ("quarantine: park requested", Action::Park),
            _ => ("quarantine: discard requested", Action::Discard),
        };
        faults.count(fault);
        self.requests += 1;
        if self.is_old {
            return wal.commit_with(Vec::new(), Some(Command::new(self.requests, verb, positions)));
        }
        // Only a discard applies to a part of an aggregate.
        let key = |at: &Position| table.rows[at].order_key().filter(|_| action != Action::Discard);
        let keys = Vec::from_iter(positions.iter().filter_map(key).collect::<BTreeSet<_>>());
        let rows: Vec<_> = positions.iter().copied().filter(|at| key(at).is_none()).collect();
        table.decide(self.requests, action, &keys, &rows, wal);
    }
}
