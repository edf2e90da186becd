//! The deliveries of a session that no worker has. It starts the workers, and applies their results.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::acknowledgements::Acks;
use super::tasks::Tasks;
use super::workers::{TaskResult, Workers};
use crate::consumer::handling::backoff::Outage;
use crate::consumer::handling::batch::BatchEnd;
use crate::consumer::handling::scheduler::{Batch, Batches, Delivery, Key, Scheduler};
use crate::consumer::handling::step::Action;
use crate::consumer::telemetry::status::{Health, NotReady};
use crate::consumer::{REQUEST_TIMEOUT, Settings};

pub(crate) struct Backlog<'a> {
    settings: &'a Settings,
    pub(crate) batches: Batches,
    health: &'a Health,
    pub(crate) tasks: Arc<Tasks>,
    scheduler: Scheduler,
    /// When the batch that is waiting for more messages must start.
    batch_due: Option<Instant>,
    outage: Outage,
    /// The end of the pause that kept `start_workers` from starting more.
    paused_until: Option<Instant>,
    /// The messages whose last try failed because of an outage or the limit of deferred messages, by delivery tag.
    blocked: BTreeMap<u64, Delivery>,
    /// The messages that wait for room among the deferred ones. Their aggregates stay busy in the scheduler.
    waiting_for_room: VecDeque<(Key, Delivery)>,
    /// The deliveries that wait for a call of an earlier session, oldest first.
    behind_returned: Vec<Delivery>,
}

impl<'a> Backlog<'a> {
    pub(crate) fn new(
        settings: &'a Settings,
        batches: Batches,
        health: &'a Health,
        tasks: Arc<Tasks>,
    ) -> Self {
        Self {
            settings,
            batches,
            health,
            tasks,
            scheduler: Scheduler::default(),
            batch_due: None,
            outage: Outage::default(),
            paused_until: None,
            blocked: BTreeMap::new(),
            waiting_for_room: VecDeque::new(),
            behind_returned: Vec::new(),
        }
    }

    /// When the oldest delivery that no worker has was received.
    pub(crate) fn oldest_waiting(&self) -> Option<Instant> {
        let aside =
            self.waiting_for_room.iter().map(|(_, delivery)| delivery).chain(self.behind_returned.first());
        aside.map(|delivery| delivery.since).chain(self.scheduler.oldest()).min()
    }

    /// When a retry or a batch is due, or a pause ends.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let deadline = self.scheduler.deadline();
        self.paused_until.or(deadline.into_iter().chain(self.batch_due).min())
    }

    /// A call of an earlier session holds up its own redelivery, and what follows that.
    ///
    /// If another process gets the redelivery, the inbox keeps the aggregate in order. Waiting for a hung call here
    /// would fill the prefetch.
    pub(crate) fn admit(&mut self, workers: &mut Workers, mut delivery: Delivery) {
        if workers.has_returned(&delivery.job.event.message_id)
            || self.behind_returned.iter().any(|earlier| earlier.key() == delivery.key())
        {
            self.behind_returned.push(delivery);
            return;
        }
        if let Some(job) = workers.take_unrecorded(&delivery.job.event) {
            delivery.job = job;
        }
        self.scheduler.push(delivery);
    }

    /// Admits the deliveries that have waited for a call of an earlier session, after such a call has ended.
    pub(crate) fn readmit(&mut self, workers: &mut Workers) {
        for delivery in std::mem::take(&mut self.behind_returned) {
            self.admit(workers, delivery);
        }
    }

    /// Takes the oldest blocked message on which no task of an ended session is working, and forgets the others.
    pub(crate) fn take_oldest_blocked(&mut self, workers: &Workers) -> Option<Delivery> {
        let mut candidates = std::mem::take(&mut self.blocked).into_values();
        candidates.find(|delivery| !workers.has_returned(&delivery.job.event.message_id))
    }

    /// Starts a worker for each due message or batch, up to the concurrency limit.
    pub(crate) fn start_workers(&mut self, workers: &mut Workers, acks: &Acks) {
        let now = Instant::now();
        (self.batch_due, self.paused_until) = (None, None);
        while workers.len() < self.settings.workers {
            self.paused_until = self.outage.pause(now);
            if self.paused_until.is_some() {
                return;
            }
            // At the limit of deferred messages, only the stores that have hit it are repeated.
            if self.blocked.values().any(Delivery::is_waiting_for_room) {
                let due = self.waiting_for_room.front().map_or(now + REQUEST_TIMEOUT, |(_, it)| it.job.due);
                if due <= now
                    && let Some((key, delivery)) = self.waiting_for_room.pop_front()
                {
                    self.tasks.start_single(workers, key, delivery);
                    continue;
                }
                self.paused_until = Some(due);
                return;
            }
            match self.next_batch(acks, now) {
                Batch::Ready(batch) => self.tasks.start_batch(workers, batch),
                Batch::Filling(until) => {
                    self.batch_due = Some(until);
                    return;
                }
                Batch::None => {
                    let Some((key, delivery)) = self.scheduler.next(now) else { return };
                    self.tasks.start_single(workers, key, delivery);
                }
            }
            self.outage.on_start(&self.settings.retry, now);
        }
    }

    fn next_batch(&mut self, acks: &Acks, now: Instant) -> Batch {
        let Batches { size, wait } = self.batches;
        if size == 1 {
            return Batch::None;
        }
        // Waiting is pointless if the broker may deliver nothing more.
        let is_full = acks.is_prefetch_reached();
        self.scheduler.next_batch(now, Batches { size, wait: if is_full { Duration::ZERO } else { wait } })
    }

    /// Applies a worker's result.
    pub(crate) fn settle(&mut self, done: TaskResult, acks: &mut Acks) {
        let now = Instant::now();
        match done {
            TaskResult::Batch { batch, end } => {
                self.note_database(matches!(end, BatchEnd::Committed(_)), now);
                let committed = if let BatchEnd::Committed(count) = end { count } else { 0 };
                for delivery in &batch[..committed] {
                    acks.settle(delivery.tag, now);
                }
                self.scheduler.finish_batch(batch, committed);
            }
            TaskResult::Processed { key, delivery } => {
                let problem = delivery.job.step.problem.as_ref().map(|problem| problem.reason);
                // One lost connection does not show whether the database works.
                if !delivery.job.suspects_outage() {
                    self.note_database(problem != Some(NotReady::Database), now);
                }
                self.note_problem(&delivery);
                match (&delivery.job.step.action, problem) {
                    (Action::Acknowledge, _) => {
                        self.scheduler.settled(&key);
                        acks.settle(delivery.tag, now);
                    }
                    (_, Some(NotReady::Full)) => self.waiting_for_room.push_back((key, *delivery)),
                    _ => self.scheduler.reschedule(&key, vec![*delivery]),
                }
            }
        }
    }

    /// Updates the blocked messages and the status after a try.
    fn note_problem(&mut self, delivery: &Delivery) {
        if delivery.job.step.problem.is_some() {
            self.blocked.insert(delivery.tag, delivery.clone());
        } else if self.blocked.remove(&delivery.tag).is_none() {
            return;
        }
        let problem = self.blocked.values().find_map(|it| it.job.step.problem.as_ref());
        self.health.set_deliveries(problem);
    }

    fn note_database(&mut self, is_usable: bool, now: Instant) {
        if is_usable {
            self.outage = Outage::default();
        } else {
            self.outage.on_failure(&self.settings.retry, now);
        }
    }
}
