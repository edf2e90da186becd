//! Runs the state machine's quarantine tasks against PostgreSQL, one at a time.
//!
//! When a session ends, its running task is dropped whether or not it has committed. This is safe because the
//! next session reloads the quarantine table.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_postgres::{Error, Quarantine, RelayTarget, Server};
use postrider_relay::quarantine::task::{Task, TaskId, TaskResult};

use super::source::{Fence, Session};

/// A running task. It returns the connection for reuse if it succeeds.
type RunningTask = BoxFuture<'static, Result<(Quarantine, TaskResult), Error>>;

/// Owns one session's connection to the quarantine table and the task that is using it.
pub(crate) struct QuarantineWorker {
    server: Server,
    target: RelayTarget,
    fence: Fence,
    connection: Option<Quarantine>,
    running: Option<(TaskId, RunningTask)>,
}

impl QuarantineWorker {
    pub(crate) fn new(session: &Session, target: RelayTarget) -> Self {
        Self { server: session.server.clone(), target, fence: session.fence, connection: None, running: None }
    }

    /// Uses `fence` from now on. Returns the task that this cancelled, if any.
    pub(crate) fn change_fence(&mut self, fence: Fence) -> Option<TaskId> {
        self.fence = fence;
        self.cancel()
    }

    /// Drops the connection. Returns the task that this cancelled, if any.
    pub(crate) fn cancel(&mut self) -> Option<TaskId> {
        self.connection = None;
        self.running.take().map(|(id, _)| id)
    }

    /// Starts a task whose result [`Self::next`] will return.
    pub(crate) fn start(&mut self, id: TaskId, task: Arc<Task>) {
        let fence = self.fence;
        let (server, target, connection) = (self.server.clone(), self.target.clone(), self.connection.take());
        let running = async move {
            let mut connection = match connection {
                Some(connection) => connection,
                None => match fence {
                    Fence::Walsender(pid) => Quarantine::connect(&server, &target, Some(pid)).await?,
                    Fence::InactiveSlot => Quarantine::connect(&server, &target, None).await?,
                    Fence::Lease(holder) => Quarantine::connect_with_lease(&server, &target, holder).await?,
                },
            };
            let result = connection.perform_task(&task).await?;
            Ok((connection, result))
        };
        self.running = Some((id, Box::pin(running)));
    }

    /// Waits for the result of the running task. Cancel safe.
    pub(crate) async fn next(&mut self) -> (TaskId, Result<TaskResult, Error>) {
        let Some((id, running)) = &mut self.running else { return std::future::pending().await };
        let (id, finished) = (*id, running.await);
        self.running = None;
        let result = finished.map(|(connection, result)| {
            self.connection = Some(connection);
            result
        });
        (id, result)
    }
}
