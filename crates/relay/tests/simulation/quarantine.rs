//! Runs quarantine jobs over an unreliable connection, and simulates an operator.

use std::sync::Arc;

use postrider_relay::quarantine::task::{Task, TaskResult};
use postrider_relay::quarantine::{Job, JobId, JobResult};
use postrider_relay::{Lsn, Position};

use crate::faults::Faults;
use crate::oracle::Oracle;
use crate::table::{State, Table};
use crate::wal::{Command, Wal};

/// The table and the running job.
#[derive(Default)]
pub(crate) struct Quarantine {
    pub(crate) table: Table,
    job: Option<(JobId, Arc<Task>)>,
}

impl Quarantine {
    pub(crate) fn take(&mut self, id: JobId, job: Arc<Task>) {
        assert!(self.job.is_none(), "two jobs run at once");
        self.job = Some((id, job));
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.job.is_some()
    }

    /// Ends the running job. The connection may fail before or after the commit.
    pub(crate) fn finish_job(
        &mut self,
        faults: &mut Faults,
        oracle: &mut Oracle,
        slot: [Lsn; 2],
    ) -> Option<(JobId, Option<TaskResult>)> {
        let (id, job) = self.job.take()?;
        let end = if faults.enabled { faults.random.u32(..6) } else { 9 };
        if end == 0 {
            faults.count("quarantine: job failed");
            return Some((id, None));
        }
        let job_result = self.perform(&job, faults, oracle, slot);
        if end == 1 {
            faults.count("quarantine: job committed, result lost");
            return Some((id, None));
        }
        Some((id, Some(job_result)))
    }

    /// Closes the connection. The running job may or may not have committed.
    pub(crate) fn end_session(&mut self, faults: &mut Faults, oracle: &mut Oracle, slot: [Lsn; 2]) {
        if let Some((_, job)) = self.job.take()
            && faults.random.bool()
        {
            self.perform(&job, faults, oracle, slot);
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
            Task::Job(job) => return self.perform_job(job, faults, oracle, slot).into(),
            Task::Store(rows) if rows[0].due_us.is_some() => faults.count("waiting: row scheduled"),
            Task::Store(rows) if rows[0].cause.is_waiting() => faults.count("waiting: row spilled"),
            Task::Finish { delivered, failed, .. } => {
                for row in delivered.iter().filter_map(|at| self.table.rows.get(at)) {
                    faults.count("waiting: row delivered");
                    oracle.deleted(row.event);
                }
                if !failed.is_empty() {
                    faults.count("waiting: row parked");
                }
            }
            _ => {}
        }
        self.table.perform_task(task, slot)
    }

    fn perform_job(&mut self, job: &Job, faults: &mut Faults, oracle: &Oracle, slot: [Lsn; 2]) -> JobResult {
        match job {
            Job::Delivered(positions) => {
                for at in positions {
                    oracle.marked_delivered(self.table.rows[at].event);
                }
                faults.count("quarantine: row delivered");
            }
            Job::Positions { .. } => faults.count("quarantine: next position page"),
            _ => {}
        }
        // Small pages exercise the paging.
        let small = |max: usize| max.min(5);
        let job = match job {
            Job::Open { positions } => Job::Open { positions: small(*positions) },
            Job::Positions { after, positions } => {
                Job::Positions { after: *after, positions: small(*positions) }
            }
            Job::Page { busy, busy_rows, rows, bytes } => {
                let (busy, busy_rows) = (busy.clone(), busy_rows.clone());
                Job::Page { busy, busy_rows, rows: small(*rows), bytes: *bytes }
            }
            other => other.clone(),
        };
        let released = |table: &Table| -> Vec<Position> {
            let rows = table.rows.iter().filter(|(_, row)| row.state == State::Released);
            rows.map(|(at, _)| *at).collect()
        };
        let before = released(&self.table);
        let job_result = self.table.perform(&job, slot);
        if matches!(job, Job::Park(_) | Job::Discard(_)) {
            let after = released(&self.table);
            for at in before.iter().filter(|at| !after.contains(at)) {
                faults.count("quarantine: retry cancelled");
                oracle.retry_cancelled(self.table.rows[at].event);
            }
        }
        if matches!(job_result, JobResult::Pruned { rows: 1.., .. }) {
            faults.count("quarantine: row deleted");
        }
        job_result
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
