//! Runs the state machine's quarantine tasks against PostgreSQL, one at a time.
//!
//! When a session ends, its running task is dropped whether or not it has committed. This is safe because the
//! next session reloads the quarantine table.
//!
//! The connection is kept when the session replaces its walsender, because the server may have no room for a new login.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_postgres::{Error, Quarantine, RelayTarget, Server};
use postrider_relay::quarantine::task::{Task, TaskId, TaskResult};

use super::source::{Fence, Session};

struct RunningTask {
    id: TaskId,
    task: Arc<Task>,
    /// The fence has changed since the task was started.
    has_old_fence: bool,
    /// Also returns the connection, if it can be used again.
    result: BoxFuture<'static, (Option<Quarantine>, Result<TaskResult, Error>)>,
}

/// Owns one session's connection to the quarantine table and the task that is using it.
pub(crate) struct QuarantineWorker {
    server: Server,
    target: RelayTarget,
    fence: Fence,
    connection: Option<Quarantine>,
    running: Option<RunningTask>,
}

impl QuarantineWorker {
    pub(crate) fn new(session: &Session, target: RelayTarget) -> Self {
        Self { server: session.server.clone(), target, fence: session.fence, connection: None, running: None }
    }

    /// Uses `fence` from now on. A running task is repeated if the old fence refuses it.
    pub(crate) fn change_fence(&mut self, fence: Fence) {
        self.fence = fence;
        if let Some(running) = &mut self.running {
            running.has_old_fence = true;
        }
    }

    /// Drops the connection and the running task.
    pub(crate) fn cancel(&mut self) {
        (self.connection, self.running) = (None, None);
    }

    /// Starts a task whose result [`Self::next`] will return.
    pub(crate) fn start(&mut self, id: TaskId, task: Arc<Task>) {
        let (server, target, kept) = (self.server.clone(), self.target.clone(), self.connection.take());
        let (fence, to_perform) = (self.fence, Arc::clone(&task));
        let result = Box::pin(async move {
            let mut connection = match fenced_connection(kept, &server, &target, fence).await {
                Ok(connection) => connection,
                Err(error) => return (None, Err(error)),
            };
            let result = connection.perform_task(&to_perform).await;
            let is_usable = result.as_ref().err().is_none_or(Error::is_session_over);
            (is_usable.then_some(connection), result)
        });
        self.running = Some(RunningTask { id, task, has_old_fence: false, result });
    }

    /// Waits for the result of the running task. Cancel safe.
    pub(crate) async fn next(&mut self) -> (TaskId, Result<TaskResult, Error>) {
        while let Some(running) = &mut self.running {
            let (connection, result) = running.result.as_mut().await;
            self.connection = connection;
            let RunningTask { id, task, has_old_fence, .. } =
                self.running.take().expect("it was just polled");
            match result {
                Err(error) if has_old_fence && error.is_session_over() => self.start(id, task),
                result => return (id, result),
            }
        }
        std::future::pending().await
    }
}

/// Returns a connection whose tasks check `fence`. It logs in only if none was `kept`.
async fn fenced_connection(
    kept: Option<Quarantine>,
    server: &Server,
    target: &RelayTarget,
    fence: Fence,
) -> Result<Quarantine, Error> {
    let walsender_pid = match fence {
        Fence::Walsender(pid) => Some(pid),
        Fence::InactiveSlot => None,
        Fence::Lease(holder) => {
            // A session has only one lease, and ends when that refuses a task.
            return match kept {
                Some(connection) => Ok(connection),
                None => Quarantine::connect_with_lease(server, target, holder).await,
            };
        }
    };
    let Some(mut connection) = kept else { return Quarantine::connect(server, target, walsender_pid).await };
    connection.continue_with(walsender_pid);
    Ok(connection)
}
