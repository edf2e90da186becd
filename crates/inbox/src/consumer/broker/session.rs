//! The event loop of one broker connection: receives deliveries, starts workers and sends acknowledgements.
//!
//! The broker redelivers whatever a session has not acknowledged, so a lost session drops the messages that are
//! waiting. The running attempts continue beside the next session, because nothing suggests that they are at fault.
//!
//! Every subscription counts as a delivery of the messages it receives, and a quorum queue drops a message after
//! too many. A session therefore subscribes only when the database works and whatever blocked the previous
//! session is fixed. An outage of any length then costs at most one delivery.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::Connection;
use lapin::types::ShortString;
use postrider_amqp::with_server_version;
use tokio::select;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, sleep_until, timeout, timeout_at};

use super::handover::Handover;
use super::parking::ParkingPublisher;
use super::subscription::Subscription;
use super::workers::{Assignment, TaskResult, Workers};
use crate::consumer::errors::{BoxError, describe};
use crate::consumer::event::Event;
use crate::consumer::handling::backoff::Outage;
use crate::consumer::handling::batch::BatchEnd;
use crate::consumer::handling::job::Job;
use crate::consumer::handling::runner::{Park, Runner};
use crate::consumer::handling::scheduler::{Batch, Batches, Delivery, Key, Scheduler};
use crate::consumer::handling::step::Action;
use crate::consumer::outcome::Outcome;
use crate::consumer::telemetry::status::{NotReady, Problem};
use crate::consumer::watchdog::patrol::TICK;
use crate::consumer::{REQUEST_TIMEOUT, Shared};

/// The time between two probes of the database in a loop that has nothing else to do.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// After this time, a running attempt is assumed to have got past the problem of the previous one.
const SLOW_ATTEMPT: Duration = Duration::from_secs(1);

const LEFT: &str = "the queue is left to other consumers";

/// Why a session ended.
pub(crate) enum End {
    /// The application asked the consumer to stop.
    Stopped,
    /// A message reached the hold limit. Closing the connection is the only way to requeue in order: a quorum
    /// queue moves rejected messages, and those of a cancelled consumer, to its tail.
    Renewed,
    /// The loop cannot use the database, and leaves the queue to other consumers.
    Resigned(Problem),
    Lost(Problem),
}

/// The state of a session that starts no new work and waits for running handlers. A shutdown waits for
/// `drain_limit`. A renewal waits for `handle_limit`, so that it can acknowledge what a slow handler has done.
struct Draining {
    end: End,
    until: Instant,
}

/// What one session leaves to the next.
pub(crate) struct Inheritance {
    pub(crate) workers: Workers,
    handover: Handover,
    /// The oldest message that an outage has blocked.
    blocked: Option<Delivery>,
}

impl Inheritance {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            workers: Workers::new(Arc::clone(&shared.metrics)),
            handover: Handover::new(shared.connections.watchdog.deadline, shared.partitions.is_some()),
            blocked: None,
        }
    }
}

pub(crate) struct Session<'a> {
    shared: Arc<Shared>,
    connection: Arc<Connection>,
    events: BoxStream<'static, lapin::Event>,
    subscription: Subscription,
    parking: Arc<dyn Park>,
    scheduler: Scheduler,
    inheritance: &'a mut Inheritance,
    /// When the batch that is waiting for more messages must start.
    batch_due: Option<Instant>,
    outage: Outage,
    /// The end of the pause that kept `start_workers` from starting more.
    paused_until: Option<Instant>,
    draining: Arc<AtomicBool>,
    /// The messages whose last try failed because of an outage or the limit of deferred messages, by delivery tag.
    blocked: BTreeMap<u64, Delivery>,
    /// The messages that wait for room among the deferred ones. Their aggregates stay busy in the scheduler.
    waiting_for_room: VecDeque<(Key, Delivery)>,
    /// A message that was finished before subscribing. Its redelivery only needs an acknowledgement.
    already_done: Option<Arc<Event>>,
    /// Wakes the loop to check whether it must give up its subscription.
    ticks: Interval,
    /// The deliveries that wait for a call of an earlier session, oldest first.
    behind_returned: Vec<Delivery>,
    probe: JoinSet<()>,
    probe_at: Instant,
    /// The session has opened without the database, because the queue had no consumer.
    is_in_outage: bool,
}

impl<'a> Session<'a> {
    /// Connects to both servers. If an outage blocked a message in the previous session, that message is processed
    /// from memory first, and stays in `inheritance` for as long as the outage lasts.
    ///
    /// With `if_unattended`, this does not use the database, and fails unless the queue has no consumer.
    pub(crate) async fn open(
        shared: Arc<Shared>,
        inheritance: &'a mut Inheritance,
        if_unattended: bool,
    ) -> Result<Self, Problem> {
        let Inheritance { workers, handover, blocked } = inheritance;
        if !if_unattended {
            shared.wait_for_worker(workers).await;
            shared
                .wait_until_able()
                .await
                .map_err(|error| open_problem(NotReady::Database, &describe(&*error)))?;
            shared.warn_of_stranded().await;
            handover.note_joined();
        }
        let (connection, version) = with_server_version(broker_step((shared.connect_broker)())).await;
        let connection = Arc::new(connection?);
        if let Some(partitions) = &shared.partitions {
            partitions.warn_if_unbalanced(&shared.settings.queue, version.as_deref());
        }
        let parking: Arc<dyn Park> = Arc::new(ParkingPublisher::new(Arc::clone(&connection)));
        let mut already_done = None;
        if !if_unattended {
            already_done = finish_blocked(&shared, &parking, workers, blocked).await?;
            shared.wait_for_worker(workers).await;
        }
        let events = connection.events_listener().boxed();
        let subscription = Subscription::prepare(&connection, &shared.settings, shared.partitions.as_ref());
        let subscription = broker_step(subscription).await?;
        if if_unattended && subscription.count_consumers(&connection).await != Some(0) {
            return Err(Problem::new(NotReady::Database, LEFT));
        }
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self {
            ticks,
            shared,
            connection,
            events,
            subscription,
            parking,
            scheduler: Scheduler::default(),
            inheritance,
            batch_due: None,
            outage: Outage::default(),
            paused_until: None,
            draining: Arc::default(),
            blocked: BTreeMap::new(),
            waiting_for_room: VecDeque::new(),
            already_done,
            behind_returned: Vec::new(),
            probe: JoinSet::new(),
            is_in_outage: if_unattended,
            probe_at: Instant::now() + PROBE_INTERVAL,
        })
    }

    /// Whether anything was acknowledged.
    pub(crate) fn acknowledged_anything(&self) -> bool {
        self.subscription.acknowledged_anything
    }

    /// Subscribes and handles deliveries. Call [`Self::close`] afterwards.
    pub(crate) async fn run(&mut self, mut stop: Pin<&mut impl Future<Output = ()>>) -> End {
        let subscribed = select! {
            biased;
            () = stop.as_mut() => return End::Stopped,
            subscribed = broker_step(self.subscription.start(&self.connection)) => subscribed,
        };
        if let Err(problem) = subscribed {
            return End::Lost(problem);
        }
        // Only a delivery or a probe can clear this problem, and the search for retries reports its own. The redeliveries
        // must count as arriving well after the deadline.
        if self.is_in_outage && (self.inheritance.blocked.is_some() || !self.shared.policy.defers()) {
            self.shared.health.set_subscribed_in_outage(2 * self.shared.connections.watchdog.deadline);
        } else {
            self.shared.health.set_subscription(None);
        }
        let mut draining: Option<Draining> = None;
        loop {
            let lost = match &mut draining {
                None => {
                    self.start_workers();
                    self.step(stop.as_mut(), &mut draining).await.err()
                }
                Some(_) if self.inheritance.workers.is_empty() => {
                    return draining.map_or(End::Stopped, |state| state.end);
                }
                Some(Draining { end: End::Renewed, until }) if *until <= Instant::now() => {
                    return End::Renewed;
                }
                Some(state) => self.drain(stop.as_mut(), state).await.err(),
            };
            self.draining.store(draining.is_some(), Ordering::Relaxed);
            match (lost, &draining) {
                (None, Some(Draining { end: End::Stopped, .. })) => {}
                (None, _) => match self.reason_to_resign().await {
                    Ok(None) => {}
                    Ok(Some(problem)) => return End::Resigned(problem),
                    Err(outage) => return End::Lost(Problem::new(NotReady::Broker, describe(&*outage))),
                },
                // Do not reconnect during shutdown.
                (Some(_), Some(Draining { end: End::Stopped, .. })) => return End::Stopped,
                (Some(outage), _) => return End::Lost(Problem::new(NotReady::Broker, describe(&*outage))),
            }
        }
    }

    /// A loop that cannot use the database leaves its messages to other processes, if that helps.
    async fn reason_to_resign(&mut self) -> Result<Option<Problem>, BoxError> {
        let problem = self.shared.health.database_problem();
        let unable = problem.as_ref().map_or(Duration::ZERO, |(_, unable)| *unable);
        let holds = problem.is_some() && self.holds_deliveries();
        if !self.inheritance.handover.is_time_to_count(unable, holds) {
            return Ok(None);
        }
        let consumers = self.subscription.count_consumers(&self.connection).await;
        // The messages of a consumer that has just left may have arrived.
        while let Some(delivery) = self.subscription.next().now_or_never() {
            self.receive(delivery?).await?;
        }
        let holds = self.holds_deliveries();
        let must_resign = self.inheritance.handover.must_resign(unable, holds, consumers);
        let detail = problem.filter(|_| must_resign).map(|(problem, _)| problem.detail);
        Ok(detail.map(|detail| Problem::new(NotReady::Database, format!("{LEFT}: {detail}"))))
    }

    fn holds_deliveries(&self) -> bool {
        self.inheritance.workers.holds_deliveries() || self.oldest_waiting().is_some()
    }

    /// When the oldest delivery that no worker has was received.
    fn oldest_waiting(&self) -> Option<Instant> {
        let aside =
            self.waiting_for_room.iter().map(|(_, delivery)| delivery).chain(self.behind_returned.first());
        aside.map(|delivery| delivery.since).chain(self.scheduler.oldest()).min()
    }

    /// With `retry_for`, the search for retries reveals an outage instead.
    fn probe_if_idle(&mut self) {
        while self.probe.try_join_next().is_some() {}
        let now = Instant::now();
        if self.shared.policy.defers() || self.holds_deliveries() || !self.probe.is_empty() {
            self.probe_at = now + PROBE_INTERVAL;
        } else if now >= self.probe_at {
            let shared = Arc::clone(&self.shared);
            self.probe_at = now + PROBE_INTERVAL;
            self.probe.spawn(async move { shared.probe_inbox().await });
        }
    }

    async fn receive(&mut self, delivery: lapin::message::Delivery) -> Result<(), BoxError> {
        let (tag, now) = (delivery.delivery_tag, Instant::now());
        let event = Arc::new(Event::of(delivery));
        self.probe_at = now + PROBE_INTERVAL;
        if event.redelivered {
            self.inheritance.handover.note_redelivery();
        }
        if self.already_done.take_if(|done| event.is_redelivery_of(done)).is_some() {
            self.subscription.acks.settle(tag, now);
            return self.subscription.flush().await;
        }
        self.admit(Delivery::new(tag, event, now));
        Ok(())
    }

    /// A call of an earlier session holds up its own redelivery, and what follows that.
    ///
    /// If another process gets the redelivery, the inbox keeps the aggregate in order. Waiting for a hung call here
    /// would fill the prefetch.
    fn admit(&mut self, mut delivery: Delivery) {
        let workers = &mut self.inheritance.workers;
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

    async fn step(
        &mut self,
        stop: Pin<&mut impl Future<Output = ()>>,
        draining: &mut Option<Draining>,
    ) -> Result<(), BoxError> {
        let settings = &self.shared.settings;
        let overdue = self.oldest_waiting().map(|since| since + settings.hold_limit);
        let far = Instant::now() + REQUEST_TIMEOUT;
        // While all workers are busy, a due retry must not wake the loop.
        let free = self.inheritance.workers.len() < settings.workers;
        let deadline = if free { self.scheduler.deadline(settings.early_wait) } else { None };
        let deadline = self.paused_until.or(deadline.into_iter().chain(self.batch_due).min());
        let acks_due = self.subscription.acks.due();
        select! {
            biased;
            () = stop => *draining = Some(self.stopped()),
            // Finish work before accepting deliveries, to free workers.
            done = self.inheritance.workers.next() => match done {
                Some(done) => self.on_task_end(done?).await?,
                None => std::mem::take(&mut self.behind_returned).into_iter().for_each(|it| self.admit(it)),
            },
            () = sleep_until(acks_due.unwrap_or(far)), if acks_due.is_some() => self.subscription.flush().await?,
            event = self.events.next() => check_event(event)?,
            () = sleep_until(overdue.unwrap_or(far)), if overdue.is_some() => {
                let until = Instant::now() + settings.handle_limit + REQUEST_TIMEOUT;
                *draining = Some(Draining { end: End::Renewed, until });
            }
            _ = self.ticks.tick() => self.probe_if_idle(),
            delivery = self.subscription.next() => self.receive(delivery?).await?,
            // A retry, a gap or a batch is due, or a pause has ended.
            () = sleep_until(deadline.unwrap_or(far)), if free => {}
        }
        Ok(())
    }

    /// Gives the worker its next task, and sends the acknowledgements unless they can wait for that.
    async fn on_task_end(&mut self, done: TaskResult) -> Result<(), BoxError> {
        // Batches need the whole prefetch. A redelivery must also be harmless, which it is not for a parked message.
        let may_wait = self.shared.batches.size == 1
            && matches!(&done, TaskResult::Processed { delivery, .. }
                if matches!(delivery.job.step.outcome, Some(Outcome::Process | Outcome::Duplicate)));
        self.settle(done);
        let running = self.inheritance.workers.len();
        // The next handler runs while lapin's thread writes the acknowledgements.
        self.start_workers();
        let is_idle = self.inheritance.workers.len() == running;
        if !may_wait || is_idle || self.subscription.acks.due().is_some_and(|due| due <= Instant::now()) {
            self.subscription.flush().await?;
        }
        Ok(())
    }

    fn stopped(&self) -> Draining {
        Draining { end: End::Stopped, until: Instant::now() + self.shared.settings.drain_limit }
    }

    /// Waits for one running handler, or aborts all of them at the deadline of a shutdown.
    async fn drain(
        &mut self,
        stop: Pin<&mut impl Future<Output = ()>>,
        draining: &mut Draining,
    ) -> Result<(), BoxError> {
        self.subscription.flush().await?;
        select! {
            biased;
            () = stop, if !matches!(draining.end, End::Stopped) => *draining = self.stopped(),
            done = self.inheritance.workers.next() => match done {
                // The task was aborted at the deadline below.
                Some(Err(ended)) if ended.is_cancelled() => {}
                Some(done) => self.settle(done?),
                None => {}
            },
            event = self.events.next() => check_event(event)?,
            _ = self.ticks.tick() => {}
            () = sleep_until(draining.until), if matches!(draining.end, End::Stopped) => self.inheritance.workers.abort_all(),
        }
        Ok(())
    }

    /// Acknowledges what is settled and closes the connection. This needs a timeout, because a resource alarm
    /// blocks a connection that has published.
    pub(crate) async fn close(&mut self, limit: Duration) {
        self.draining.store(true, Ordering::Relaxed);
        // The results do not matter, because the connection is dropped next and the broker redelivers.
        let _ = timeout(limit, async {
            let _ = self.subscription.flush().await;
            self.connection.close(200, ShortString::default()).await
        })
        .await;
    }

    /// Leaves the running attempts and the oldest blocked message to the next session. Call [`Self::close`] first.
    ///
    /// Aborting the attempts would repeat healthy handlers, and leave the server a session for each commit that awaits a
    /// standby.
    pub(crate) async fn hand_down(mut self) {
        let until = Instant::now() + SLOW_ATTEMPT;
        while self.inheritance.workers.holds_deliveries()
            && let Ok(done) = timeout_at(until, self.inheritance.workers.next_current()).await
        {
            // The broker redelivers the message of a task that has panicked.
            if let Ok(done) = done {
                self.settle(done);
            }
        }
        let Inheritance { workers, blocked, .. } = &mut *self.inheritance;
        workers.end_session();
        let mut candidates = std::mem::take(&mut self.blocked).into_values();
        *blocked = candidates.find(|delivery| !workers.has_returned(&delivery.job.event.message_id));
    }

    /// Starts a worker for each due message or batch, up to the concurrency limit.
    fn start_workers(&mut self) {
        let now = Instant::now();
        (self.batch_due, self.paused_until) = (None, None);
        while self.inheritance.workers.len() < self.shared.settings.workers {
            self.paused_until = self.outage.pause(now);
            if self.paused_until.is_some() {
                return;
            }
            let runner = Runner {
                shared: Arc::clone(&self.shared),
                parking: Arc::clone(&self.parking),
                draining: Arc::clone(&self.draining),
            };
            // At the limit of deferred messages, only the stores that have hit it are repeated.
            if self.blocked.values().any(Delivery::is_waiting_for_room) {
                let due = self.waiting_for_room.front().map_or(now + REQUEST_TIMEOUT, |(_, it)| it.job.due);
                if due <= now
                    && let Some((key, delivery)) = self.waiting_for_room.pop_front()
                {
                    self.start_single(runner, key, delivery);
                    continue;
                }
                self.paused_until = Some(due);
                return;
            }
            if let Some((key, deliveries)) = self.scheduler.next_gap(now, self.shared.settings.early_wait) {
                self.inheritance.workers.spawn(Assignment::of(&deliveries), async move {
                    TaskResult::GapResolved { key, deliveries: runner.close_gap(deliveries).await }
                });
                continue;
            }
            match self.next_batch(now) {
                Batch::Ready(mut batch) => {
                    self.inheritance.workers.spawn(Assignment::of(&batch), async move {
                        let end = runner.work_on_batch(&mut batch).await;
                        TaskResult::Batch { batch, end }
                    });
                }
                Batch::Filling(until) => {
                    self.batch_due = Some(until);
                    return;
                }
                Batch::None => {
                    let Some((key, delivery)) = self.scheduler.next(now) else { return };
                    self.start_single(runner, key, delivery);
                }
            }
            self.outage.on_start(&self.shared.settings.retry, now);
        }
    }

    fn start_single(&mut self, runner: Runner, key: Key, mut delivery: Delivery) {
        self.inheritance.workers.spawn(Assignment::of(std::slice::from_ref(&delivery)), async move {
            runner.advance(&mut delivery.job).await;
            TaskResult::Processed { key, delivery: Box::new(delivery) }
        });
    }

    fn next_batch(&mut self, now: Instant) -> Batch {
        let Batches { size, wait } = self.shared.batches;
        if size == 1 {
            return Batch::None;
        }
        // Waiting is pointless if the broker may deliver nothing more.
        let is_full = self.subscription.acks.is_prefetch_reached();
        self.scheduler.next_batch(now, Batches { size, wait: if is_full { Duration::ZERO } else { wait } })
    }

    /// Applies a worker's result.
    fn settle(&mut self, done: TaskResult) {
        let now = Instant::now();
        match done {
            TaskResult::GapResolved { key, deliveries } => self.scheduler.reschedule(&key, deliveries),
            TaskResult::Batch { batch, end } => {
                self.note_database(matches!(end, BatchEnd::Committed(_)), now);
                let committed = if let BatchEnd::Committed(count) = end { count } else { 0 };
                for delivery in &batch[..committed] {
                    self.subscription.acks.settle(delivery.tag, now);
                }
                self.scheduler.finish_batch(batch, committed, now);
            }
            TaskResult::Processed { key, delivery } => {
                let problem = delivery.job.step.problem.as_ref().map(|problem| problem.reason);
                // Neither parking nor one lost connection says whether the database works.
                if problem != Some(NotReady::Parking) && !delivery.job.suspects_outage() {
                    self.note_database(problem != Some(NotReady::Database), now);
                }
                self.note_problem(&delivery);
                match (&delivery.job.step.action, problem) {
                    (Action::Acknowledge, _) => {
                        self.scheduler.settled(&key, now);
                        self.subscription.acks.settle(delivery.tag, now);
                    }
                    (Action::WaitForPredecessor, None) => self.scheduler.hold(&key, *delivery, now),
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
        self.shared.health.set_deliveries(problem);
    }

    fn note_database(&mut self, is_usable: bool, now: Instant) {
        if is_usable {
            self.outage = Outage::default();
        } else {
            self.outage.on_failure(&self.shared.settings.retry, now);
        }
    }
}

impl Shared {
    /// A loop whose workers all hang does not subscribe again, and so leaves the queue to other processes.
    async fn wait_for_worker(&self, workers: &mut Workers) {
        workers.reap();
        while !workers.has_room(self.settings.workers) {
            let detail = "every worker is busy with a message of the previous subscription";
            self.health.set_subscription(Some(&Problem::new(NotReady::Starting, detail)));
            workers.next().await;
        }
    }

    /// Fails unless a claim succeeds. It also waits for overdue retries, because the loop would otherwise give up
    /// its new subscription at once.
    async fn wait_until_able(&self) -> Result<(), BoxError> {
        self.check_database().await?;
        while let Some((problem, _)) = self.health.database_problem() {
            self.health.set_subscription(Some(&problem));
            sleep(2 * TICK).await;
            self.check_database().await?;
        }
        if self.partitions.is_some() {
            self.adopt_partitions().await?;
        }
        Ok(())
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        // The first poll starts to close the connection. The subscription must not be dropped before that.
        drop(self.connection.close(200, ShortString::default()).now_or_never());
    }
}

/// Processes the blocked message from memory, and returns it if it is done. A slow attempt continues beside the session.
async fn finish_blocked(
    shared: &Arc<Shared>,
    parking: &Arc<dyn Park>,
    workers: &mut Workers,
    blocked: &mut Option<Delivery>,
) -> Result<Option<Arc<Event>>, Problem> {
    while let Some(mut delivery) = blocked.take() {
        let runner =
            Runner { shared: Arc::clone(shared), parking: Arc::clone(parking), draining: Arc::default() };
        let limit = if delivery.job.needs_attempt() { SLOW_ATTEMPT } else { Duration::MAX };
        workers.spawn(Assignment::of(std::slice::from_ref(&delivery)), async move {
            runner.advance(&mut delivery.job).await;
            TaskResult::Processed { key: delivery.key(), delivery: Box::new(delivery) }
        });
        let Ok(Ok(TaskResult::Processed { delivery, .. })) = timeout(limit, workers.next_current()).await
        else {
            workers.end_session();
            break;
        };
        let job = &blocked.insert(*delivery).job;
        match &job.step.problem {
            None if job.suspects_outage() => {}
            None => return Ok(blocked.take().map(|it| it.job).filter(Job::is_done).map(|job| job.event)),
            Some(problem) if problem.is_full() => shared.health.set_subscription(Some(problem)),
            Some(Problem { reason, detail }) => {
                let id = &job.event.message_id;
                return Err(Problem::new(*reason, format!("process message {id:?}: {detail}")));
            }
        }
        sleep_until(job.due).await;
    }
    Ok(None)
}

/// Runs a request to the broker while a session opens, with a timeout, and formats its error for the log.
async fn broker_step<T>(step: impl Future<Output = Result<T, BoxError>>) -> Result<T, Problem> {
    let error = match timeout(REQUEST_TIMEOUT, step).await {
        Ok(Ok(opened)) => return Ok(opened),
        Ok(Err(error)) => describe(&*error),
        Err(_) => format!("no answer within {REQUEST_TIMEOUT:?}"),
    };
    Err(open_problem(NotReady::Broker, &error))
}

fn open_problem(reason: NotReady, error: &str) -> Problem {
    Problem::new(reason, format!("open the session: {error}"))
}

/// Returns an error if a lapin event means that the connection is lost.
fn check_event(event: Option<lapin::Event>) -> Result<(), BoxError> {
    match event {
        // An error on the parking channel is reported to the worker that published.
        Some(lapin::Event::Error(error)) if error.is_amqp_soft_error() => Ok(()),
        Some(lapin::Event::Error(error)) => Err(error.into()),
        Some(_) => Ok(()),
        None => Err("the connection was closed".into()),
    }
}
