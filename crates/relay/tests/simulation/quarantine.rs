//! Runs quarantine tasks over an unreliable connection.

use std::sync::Arc;

use bytes::Bytes;
use postrider_relay::quarantine::task::{Task, TaskId, TaskOutput, TaskResult};
use postrider_relay::{Lsn, OperatorAction, Position};

use crate::faults::Faults;
use crate::oracle::Oracle;
use crate::table::{State, Table};

static LARGE_BODY: [u8; 600 << 10] = [0; 600 << 10];

/// The table and the running task.
#[derive(Default)]
pub(crate) struct Quarantine {
    pub(crate) table: Table,
    task: Option<(TaskId, Arc<Task>)>,
    /// The result of the running task, if it has committed already.
    result: Option<TaskResult>,
    /// The result of a task whose session has ended.
    pub(crate) stale_result: Option<(TaskId, TaskResult)>,
}

impl Quarantine {
    pub(crate) fn take(&mut self, id: TaskId, task: Arc<Task>) {
        assert!(self.task.is_none(), "two tasks run at once");
        self.task = Some((id, task));
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.task.is_some()
    }

    pub(crate) fn running(&self) -> Option<&Arc<Task>> {
        self.task.as_ref().map(|(_, task)| task)
    }

    /// Commits the running task. Its result reaches the relay later, when a decision may have outdated it.
    pub(crate) fn commit_task(&mut self, faults: &mut Faults, oracle: &mut Oracle, slot: [Lsn; 2]) {
        if let Some(task) = self.running().cloned().filter(|_| self.result.is_none()) {
            faults.count("quarantine: result delayed");
            self.result = Some(self.perform(&task, faults, oracle, slot));
        }
    }

    /// Ends the running task. The connection may fail before or after the commit.
    pub(crate) fn finish_task(
        &mut self,
        faults: &mut Faults,
        oracle: &mut Oracle,
        slot: [Lsn; 2],
    ) -> Option<(TaskId, Option<TaskResult>)> {
        let (id, task) = self.task.take()?;
        if let Some(result) = self.result.take() {
            return Some((id, Some(result)));
        }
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
        if faults.random.bool() {
            self.commit_task(faults, oracle, slot);
        }
        self.stale_result = self.task.take().map(|(id, _)| id).zip(self.result.take());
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
            Task::Delivered(positions) => {
                for at in positions {
                    let row = &self.table.rows[at];
                    oracle.marked_delivered(row.event);
                    if matches!(row.state, State::Parked | State::Discarded) {
                        faults.count("decision: confirm overrides it");
                    }
                }
                faults.count("quarantine: row delivered");
            }
            Task::Refresh(_) if !self.table.database.decisions.awaited.is_empty() => {
                faults.count("decision: waits for the relay");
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
        let awaited: Vec<_> = self.table.database.decisions.awaited.values().flatten().copied().collect();
        let mut result = self.table.perform_task(&task, slot);
        for at in awaited.into_iter().filter(|at| !self.table.database.decisions.is_awaited(*at)) {
            let stopped =
                self.table.rows.get(&at).filter(|row| matches!(row.state, State::Parked | State::Discarded));
            if let Some(row) = stopped {
                oracle.retry_cancelled(row.event);
            }
        }
        if let Task::Store(rows) = &task
            && rows
                .iter()
                .filter_map(|row| self.table.rows.get(&row.position))
                .any(|row| row.state == State::Discarded)
        {
            faults.count("decision: follower discarded");
        }
        if let TaskOutput::Page { rows, .. } = &mut result.output {
            // Large rows fill the memory of retries, so that rejected ones are deferred.
            for row in rows.iter_mut().filter(|row| row.position.commit_lsn.0 % 3 == 0) {
                row.message.body = Some(Bytes::from_static(&LARGE_BODY));
            }
        }
        if matches!(task, Task::Request { action: OperatorAction::Park | OperatorAction::Discard, .. }) {
            let after = released(&self.table);
            for at in before.iter().filter(|at| !after.contains(at)) {
                faults.count("quarantine: retry cancelled");
                oracle.retry_cancelled(self.table.rows[at].event);
            }
        }
        if matches!((&task, &result.output), (Task::AutoRetry, TaskOutput::Changed { rows: 1.., .. })) {
            faults.count("quarantine: automatic retry");
        }
        if matches!(result.output, TaskOutput::Pruned { rows: 1.., .. }) {
            faults.count("quarantine: row deleted");
        }
        result
    }
}
