//! The worker tasks of a consumer. They outlast a session, so that a slow call does not delay the next one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{Id, JoinError, JoinSet};

use crate::consumer::event::Event;
use crate::consumer::handling::batch::BatchEnd;
use crate::consumer::handling::job::Job;
use crate::consumer::handling::scheduler::{Delivery, Key};
use crate::consumer::telemetry::counters::ConsumerMetrics;

/// After this time, a running attempt is assumed to have got past the problem of the previous one.
pub(crate) const SLOW_ATTEMPT: Duration = Duration::from_secs(1);

/// The result of a worker task.
pub(crate) enum TaskResult {
    Processed { key: Key, delivery: Box<Delivery> },
    Batch { batch: Vec<Delivery>, end: BatchEnd },
}

/// What a task is working on.
pub(crate) struct Assignment {
    events: Vec<Arc<Event>>,
    is_alone: bool,
    /// Its session has ended, so the broker delivers its messages again.
    is_returned: bool,
}

impl Assignment {
    pub(crate) fn of(deliveries: &[Delivery]) -> Self {
        Self {
            events: deliveries.iter().map(|delivery| Arc::clone(&delivery.job.event)).collect(),
            is_alone: deliveries.iter().any(|delivery| delivery.job.history.alone),
            is_returned: false,
        }
    }
}

/// Dropping this aborts the tasks.
pub(crate) struct Workers {
    tasks: JoinSet<TaskResult>,
    assignments: HashMap<Id, Assignment>,
    /// The jobs of returned tasks that have a failure left to store. Their redeliveries continue from there.
    unrecorded: Vec<Job>,
    metrics: Arc<ConsumerMetrics>,
}

impl Workers {
    pub(crate) fn new(metrics: Arc<ConsumerMetrics>) -> Self {
        Self { tasks: JoinSet::new(), assignments: HashMap::new(), unrecorded: Vec::new(), metrics }
    }

    pub(crate) fn spawn(
        &mut self,
        assignment: Assignment,
        task: impl Future<Output = TaskResult> + Send + 'static,
    ) {
        self.assignments.insert(self.tasks.spawn(task).id(), assignment);
        self.metrics.set_in_progress(self.len());
    }

    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Whether one of `limit` workers could start a handler now.
    pub(crate) fn has_room(&self, limit: usize) -> bool {
        self.len() < limit && !self.assignments.values().any(|assignment| assignment.is_alone)
    }

    /// Whether a task has deliveries of the current session.
    pub(crate) fn holds_deliveries(&self) -> bool {
        self.assignments.values().any(|assignment| !assignment.is_returned)
    }

    /// Whether a task of an ended session is still working on a message with this id.
    pub(crate) fn has_returned(&self, id: &str) -> bool {
        let returned = self.assignments.values().filter(|assignment| assignment.is_returned);
        returned.flat_map(|assignment| &assignment.events).any(|event| event.message_id == id)
    }

    /// Takes the job that a returned task has left unfinished for this redelivery.
    pub(crate) fn take_unrecorded(&mut self, redelivery: &Event) -> Option<Job> {
        let index = self.unrecorded.iter().position(|job| redelivery.is_redelivery_of(&job.event))?;
        Some(self.unrecorded.swap_remove(index))
    }

    pub(crate) fn end_session(&mut self) {
        self.unrecorded.clear();
        for assignment in self.assignments.values_mut() {
            assignment.is_returned = true;
        }
    }

    pub(crate) fn abort_all(&mut self) {
        self.tasks.abort_all();
    }

    /// Waits until a task ends, and returns its result unless its session has ended. This is cancel safe, and it waits
    /// for ever if there is no task.
    pub(crate) async fn next(&mut self) -> Option<Result<TaskResult, JoinError>> {
        match self.tasks.join_next_with_id().await {
            Some(ended) => self.on_end(ended),
            None => std::future::pending().await,
        }
    }

    /// Like [`Self::next`], but passes over the tasks of ended sessions.
    pub(crate) async fn next_current(&mut self) -> Result<TaskResult, JoinError> {
        loop {
            if let Some(result) = self.next().await {
                return result;
            }
        }
    }

    /// Forgets the tasks that have ended. Call it only between sessions.
    pub(crate) fn reap(&mut self) {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            self.on_end(ended);
        }
    }

    fn on_end(
        &mut self,
        ended: Result<(Id, TaskResult), JoinError>,
    ) -> Option<Result<TaskResult, JoinError>> {
        self.metrics.set_in_progress(self.len());
        let id = ended.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let result = ended.map(|(_, result)| result);
        if !self.assignments.remove(&id)?.is_returned {
            return Some(result);
        }
        if let Ok(TaskResult::Processed { delivery, .. }) = result
            && !(delivery.job.is_done() || delivery.job.needs_attempt())
        {
            self.unrecorded.push(delivery.job);
        }
        None
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.metrics.set_in_progress(0);
    }
}
