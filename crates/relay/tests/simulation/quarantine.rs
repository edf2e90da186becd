//! Runs quarantine tasks over an unreliable connection, and simulates an operator.

use std::sync::Arc;

use bytes::Bytes;
use postrider_relay::quarantine::task::{Task, TaskId, TaskOutput, TaskResult};
use postrider_relay::{Lsn, OperatorAction, Position};

use crate::faults::Faults;
use crate::oracle::Oracle;
use crate::table::{State, Table};
use crate::wal::{Command, Wal};

static LARGE_BODY: [u8; 600 << 10] = [0; 600 << 10];

/// The table and the running task.
#[derive(Default)]
pub(crate) struct Quarantine {
    pub(crate) table: Table,
    task: Option<(TaskId, Arc<Task>)>,
}

impl Quarantine {
    pub(crate) fn take(&mut self, id: TaskId, task: Arc<Task>) {
        assert!(self.task.is_none(), "two tasks run at once");
        self.task = Some((id, task));
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.task.is_some()
    }

    /// Ends the running task. The connection may fail before or after the commit.
    pub(crate) fn finish_task(
        &mut self,
        faults: &mut Faults,
        oracle: &mut Oracle,
        slot: [Lsn; 2],
    ) -> Option<(TaskId, Option<TaskResult>)> {
        let (id, task) = self.task.take()?;
        let end = if faults.enabled { faults.random.u32(..6) } else { 9 };
        if end == 0 {
            faults.count("quarantine: task failed");
            return Some((id, None));
        }
        let result = self.perform(&task, faults, oracle, slot);
        if end == 1 {
            faults.count("quarantine: task committed, result lost");
            return Some((id, None));
        }
        Some((id, Some(result)))
    }

    /// Closes the connection. The running task may or may not have committed.
    pub(crate) fn end_session(&mut self, faults: &mut Faults, oracle: &mut Oracle, slot: [Lsn; 2]) {
        if let Some((_, task)) = self.task.take()
            && faults.random.bool()
        {
            self.perform(&task, faults, oracle, slot);
        }
    }

    fn perform(
        &mut self,
        task: &Task,
        faults: &mut Faults,
        oracle: &mut Oracle,
        slot: [Lsn; 2],
    ) -> TaskResult {
        match task {
            Task::Store(rows) if rows[0].due_us.is_some() => faults.count("waiting: row scheduled"),
            Task::Store(rows) if rows[0].is_waiting() => faults.count("waiting: row spilled"),
            Task::Finish { delivered, failed, .. } => {
                for row in delivered.iter().filter_map(|at| self.table.rows.get(at)) {
                    faults.count("waiting: row delivered");
                    oracle.deleted(row.event);
                }
                if !failed.is_empty() {
                    faults.count("waiting: row parked");
                }
            }
            Task::Delivered(positions) => {
                for at in positions {
                    oracle.marked_delivered(self.table.rows[at].event);
                }
                faults.count("quarantine: row delivered");
            }
            Task::Positions { .. } => faults.count("quarantine: next position page"),
            _ => {}
        }
        // Small pages exercise the paging.
        let mut task = task.clone();
        if let Task::Open { positions: size }
        | Task::Positions { positions: size, .. }
        | Task::Page { rows: size, .. } = &mut task
        {
            *size = (*size).min(5);
        }
        let released = |table: &Table| -> Vec<Position> {
            let rows = table.rows.iter().filter(|(_, row)| row.state == State::Released);
            rows.map(|(at, _)| *at).collect()
        };
        let before = released(&self.table);
        let mut result = self.table.perform_task(&task, slot);
        if let TaskOutput::Page { rows, .. } = &mut result.output {
            // Large rows fill the memory of retries, so that rejected ones are deferred.
            for row in rows.iter_mut().filter(|row| row.position.commit_lsn.0 % 3 == 0) {
                row.draft.body = Some(Bytes::from_static(&LARGE_BODY));
            }
        }
        if matches!(task, Task::Request { action: OperatorAction::Park | OperatorAction::Discard, .. }) {
            let after = released(&self.table);
            for at in before.iter().filter(|at| !after.contains(at)) {
                faults.count("quarantine: retry cancelled");
                oracle.retry_cancelled(self.table.rows[at].event);
            }
        }
        if matches!(result.output, TaskOutput::Pruned { rows: 1.., .. }) {
            faults.count("quarantine: row deleted");
        }
        result
    }
}

/// Submits requests through the WAL.
#[derive(Default)]
pub(crate) struct Operator {
    requests: u32,
}

impl Operator {
    /// Submits a random request for one row or for all.
    pub(crate) fn ask(&mut self, faults: &mut Faults, table: &Table, wal: &mut Wal) {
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
        self.request(verb, &positions, faults, wal);
    }

    /// Discards the unmappable rows or, if there are none, retries the rest.
    pub(crate) fn clear(&mut self, faults: &mut Faults, table: &Table, wal: &mut Wal) {
        let parked = |refused: bool| {
            let rows = table.rows.iter();
            let rows = rows.filter(|(_, row)| row.state == State::Parked && row.refused == refused);
            rows.map(|(at, _)| *at).collect::<Vec<_>>()
        };
        let (refused, parked) = (parked(true), parked(false));
        if !refused.is_empty() {
            self.request("discard", &refused, faults, wal);
        } else if !parked.is_empty() {
            self.request("retry", &parked, faults, wal);
        }
    }

    fn request(&mut self, verb: &'static str, positions: &[Position], faults: &mut Faults, wal: &mut Wal) {
        faults.count(match verb {
            "retry" => "quarantine: retry requested",
            "park" => "quarantine: park requested",
            _ => "quarantine: discard requested",
        });
        self.requests += 1;
        wal.commit_with(Vec::new(), Some(Command::new(self.requests, verb, positions)));
    }
}
