//! The event loop of one broker connection: receives deliveries, starts workers and sends acknowledgements.
//!
//! The broker redelivers whatever a session has not acknowledged, so a lost session drops the messages that are
//! waiting. The running attempts continue beside the next session, because nothing suggests that they are at fault.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use tokio::select;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until, timeout_at};

use super::backlog::Backlog;
use super::handover::{Handover, LEFT};
use super::link::{Link, check_event};
use super::workers::{SLOW_ATTEMPT, TaskResult, Workers};
use crate::consumer::deadlines::watch::TICK;
use crate::consumer::errors::{BoxError, describe};
use crate::consumer::event::Event;
use crate::consumer::handling::scheduler::Delivery;
use crate::consumer::outcome::Outcome;
use crate::consumer::telemetry::status::{Health, NotReady, Problem};
use crate::consumer::{REQUEST_TIMEOUT, Settings};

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
    pub(crate) handover: Handover,
    /// The oldest message that an outage has blocked.
    pub(crate) blocked: Option<Delivery>,
}

pub(crate) struct Session<'a> {
    settings: &'a Settings,
    health: &'a Health,
    link: Link,
    backlog: Backlog<'a>,
    inheritance: &'a mut Inheritance,
    /// A message that was finished before subscribing. Its redelivery only needs an acknowledgement.
    already_done: Option<Arc<Event>>,
    /// Wakes the loop to check whether it must give up its subscription.
    ticks: Interval,
    /// Whether the broker counts all consumers of the queue, once that has been tested.
    counts_all: Option<bool>,
}

impl<'a> Session<'a> {
    pub(crate) fn new(
        settings: &'a Settings,
        health: &'a Health,
        link: Link,
        backlog: Backlog<'a>,
        inheritance: &'a mut Inheritance,
        already_done: Option<Arc<Event>>,
    ) -> Self {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { settings, health, link, backlog, inheritance, already_done, ticks, counts_all: None }
    }

    /// Whether anything was acknowledged.
    pub(crate) fn acknowledged_anything(&self) -> bool {
        self.link.subscription.acknowledged_anything
    }

    /// Subscribes and handles deliveries. Call [`Self::close`] afterwards.
    ///
    /// With `outage`, the status stays unready, and the database counts as having been unusable for that long.
    pub(crate) async fn run(
        &mut self,
        mut stop: Pin<&mut impl Future<Output = ()>>,
        outage: Option<Duration>,
    ) -> End {
        let subscribed = select! {
            biased;
            () = stop.as_mut() => return End::Stopped,
            subscribed = self.link.subscribe() => subscribed,
        };
        if let Err(problem) = subscribed {
            return End::Lost(problem);
        }
        match outage {
            Some(lasted) => self.health.set_subscribed_in_outage(lasted),
            None => self.health.set_subscription(None),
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
            self.backlog.tasks.set_draining(draining.is_some());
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
        let problem = self.health.database_problem();
        let unable = problem.as_ref().map_or(Duration::ZERO, |(_, unable)| *unable);
        let holds = problem.is_some() && self.holds_deliveries();
        if problem.is_some() && !holds && self.counts_all.is_none() {
            self.counts_all = Some(self.link.counts_all_consumers().await);
        }
        if !self.inheritance.handover.is_time_to_count(unable, holds) {
            return Ok(None);
        }
        let consumers = self.link.count_consumers().await;
        // The messages of a consumer that has just left may have arrived.
        while let Some(delivery) = self.link.subscription.next().now_or_never() {
            self.receive(delivery?).await?;
        }
        let holds = self.holds_deliveries();
        let must_resign =
            self.inheritance.handover.must_resign(unable, holds, consumers, self.counts_all == Some(true));
        let detail = problem.filter(|_| must_resign).map(|(problem, _)| problem.detail);
        Ok(detail.map(|detail| Problem::new(NotReady::Database, format!("{LEFT}: {detail}"))))
    }

    fn holds_deliveries(&self) -> bool {
        self.inheritance.workers.holds_deliveries() || self.backlog.oldest_waiting().is_some()
    }

    async fn receive(&mut self, delivery: lapin::message::Delivery) -> Result<(), BoxError> {
        let (tag, now) = (delivery.delivery_tag, Instant::now());
        let event = Arc::new(Event::of(delivery));
        if event.redelivered {
            self.inheritance.handover.note_redelivery();
        }
        if self.already_done.take_if(|done| event.is_redelivery_of(done)).is_some() {
            self.link.subscription.acks.settle(tag, now);
            return self.link.subscription.flush().await;
        }
        self.backlog
            .admit(&mut self.inheritance.workers, Delivery::new(tag, event, self.settings.is_serial(), now));
        Ok(())
    }

    async fn step(
        &mut self,
        stop: Pin<&mut impl Future<Output = ()>>,
        draining: &mut Option<Draining>,
    ) -> Result<(), BoxError> {
        let settings = self.settings;
        let overdue = self.backlog.oldest_waiting().map(|since| since + settings.hold_limit);
        let far = Instant::now() + REQUEST_TIMEOUT;
        // While all workers are busy, a due retry must not wake the loop.
        let free = self.inheritance.workers.len() < settings.workers;
        let deadline = if free { self.backlog.next_due() } else { None };
        let acks_due = self.link.subscription.acks.due();
        select! {
            biased;
            () = stop => *draining = Some(self.stopped()),
            // Finish work before accepting deliveries, to free workers.
            done = self.inheritance.workers.next() => match done {
                Some(done) => self.on_task_end(done?).await?,
                None => self.backlog.readmit(&mut self.inheritance.workers),
            },
            () = sleep_until(acks_due.unwrap_or(far)), if acks_due.is_some() => {
                self.link.subscription.flush().await?;
            }
            event = self.link.events.next() => check_event(event)?,
            () = sleep_until(overdue.unwrap_or(far)), if overdue.is_some() => {
                let until = Instant::now() + settings.handle_limit + REQUEST_TIMEOUT;
                *draining = Some(Draining { end: End::Renewed, until });
            }
            _ = self.ticks.tick() => {}
            delivery = self.link.subscription.next() => self.receive(delivery?).await?,
            // A retry or a batch is due, or a pause has ended.
            () = sleep_until(deadline.unwrap_or(far)), if free => {}
        }
        Ok(())
    }

    /// Gives the worker its next task, and sends the acknowledgements unless they can wait for that.
    async fn on_task_end(&mut self, done: TaskResult) -> Result<(), BoxError> {
        // Batches need the whole prefetch. A redelivery must also be harmless, which it is not for every stored message.
        let may_wait = self.backlog.batches.size == 1
            && matches!(&done, TaskResult::Processed { delivery, .. }
                if matches!(delivery.job.step.outcome, Some(Outcome::Process | Outcome::Duplicate)));
        self.settle(done);
        let running = self.inheritance.workers.len();
        // The next handler runs while lapin's thread writes the acknowledgements.
        self.start_workers();
        let is_idle = self.inheritance.workers.len() == running;
        if !may_wait || is_idle || self.link.subscription.acks.due().is_some_and(|due| due <= Instant::now())
        {
            self.link.subscription.flush().await?;
        }
        Ok(())
    }

    fn stopped(&self) -> Draining {
        Draining { end: End::Stopped, until: Instant::now() + self.settings.drain_limit }
    }

    /// Waits for one running handler, or aborts all of them at the deadline of a shutdown.
    async fn drain(
        &mut self,
        stop: Pin<&mut impl Future<Output = ()>>,
        draining: &mut Draining,
    ) -> Result<(), BoxError> {
        self.link.subscription.flush().await?;
        select! {
            biased;
            () = stop, if !matches!(draining.end, End::Stopped) => *draining = self.stopped(),
            done = self.inheritance.workers.next() => match done {
                // The task was aborted at the deadline below.
                Some(Err(ended)) if ended.is_cancelled() => {}
                Some(done) => self.settle(done?),
                None => {}
            },
            event = self.link.events.next() => check_event(event)?,
            _ = self.ticks.tick() => {}
            () = sleep_until(draining.until), if matches!(draining.end, End::Stopped) => self.inheritance.workers.abort_all(),
        }
        Ok(())
    }

    /// Acknowledges what is settled and closes the connection, within `limit`.
    pub(crate) async fn close(&mut self, limit: Duration) {
        self.backlog.tasks.set_draining(true);
        self.link.close(limit).await;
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
        *blocked = self.backlog.take_oldest_blocked(workers);
    }

    fn start_workers(&mut self) {
        self.backlog.start_workers(&mut self.inheritance.workers, &self.link.subscription.acks);
    }

    fn settle(&mut self, done: TaskResult) {
        self.backlog.settle(done, &mut self.link.subscription.acks);
    }
}
