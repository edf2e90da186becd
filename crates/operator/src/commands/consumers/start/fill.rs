//! Makes the changes of a start: it leaves the queue without the events to be sent, sends them, and binds it.
//!
//! The command publishes the history itself, while the patterns are unbound and the relay goes on as usual. It does so in rounds, each
//! with the rows that were committed during the previous one. When a round is short enough, the next runs during a pause of the
//! relay, and the queue is bound before that pause ends:
//!
//! ```text
//! relay    ──────────── sends ─────────────┤      pause      ├─ sends ─▶
//! command  ├──── round 1 ────┤─ round 2 ─┤ ├ round 3 ┤ bind ┤
//! ```
//!
//! The last round sees every event that the relay has read, and the relay sends every other one after the binding. Both keep the
//! order of an aggregate. An event arrives twice if it is in a round although the relay has yet to deliver it. Timers are exempt
//! from that, because a round leaves out those that the relay still stores.
//!
//! The first change records the start, which holds pruning back. A message leaves the queue only after that, and only if its row
//! has just been read. A repeated start takes every step again, so nothing depends on where the previous one has stopped.

use std::time::{Duration, Instant};

use anyhow::bail;
use postrider_postgres::consumers::{self, Record};
use postrider_rabbitmq::{Sink, Topology, bind_topology, declare_topology, remove_messages, unbind_topology};
use postrider_terminal::notice;
use postrider_terminal::table::count;

use super::Start;
use super::claim::Claim;
use super::copies::Copies;
use super::decision::{Purpose, Steps};
use super::forget::Records;
use super::history::Cut;
use super::pause::Pause;
use super::queries::{check_lock, take_turn};
use super::rounds::Rounds;
use super::selection::Selection;
use super::sender::Sender;

/// A round that takes no longer than this is followed by the last one.
const SHORT_ROUND: Duration = Duration::from_millis(500);
/// The part of a pause that must be left for binding the queue.
const BIND_TIME: Duration = Duration::from_secs(1);
/// The relay resumes after this time if the command hangs or dies. A pause is longer only if the last round needs that.
const PAUSE_USUAL: Duration = Duration::from_secs(4);
/// The relay shortens a longer pause.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How often the command tries to finish within a pause.
const ATTEMPTS: u32 = 4;

pub(super) struct Fill<'a> {
    start: &'a Start<'a>,
    /// It has only the patterns that are filled.
    topology: Topology,
    selection: Selection,
    steps: Steps,
    /// Reads the history without sending it, and the messages that it has found.
    survey: Rounds<'a>,
    copies: Copies,
}

impl<'a> Fill<'a> {
    pub(super) fn new(start: &'a Start<'a>, topology: Topology, selection: Selection, steps: Steps) -> Self {
        let survey = Rounds::new(start, selection.clone());
        Self { start, topology, selection, steps, survey, copies: Copies::default() }
    }

    /// Notes the messages up to `cut`, and returns whether there are any. It changes nothing.
    pub(super) async fn survey(&mut self, cut: &Cut) -> anyhow::Result<bool> {
        let mut round = self.survey.open(cut).await?;
        while let Some(messages) = self.survey.take(&mut round).await? {
            for (_, message) in &messages {
                self.copies.add(message);
            }
        }
        Ok(!self.copies.is_empty())
    }

    /// Returns the rounds that it has sent. `inbox` has the records to forget.
    pub(super) async fn run(
        mut self,
        mut record: Record,
        claim: Claim,
        inbox: Option<Records<'_>>,
    ) -> anyhow::Result<Rounds<'a>> {
        let Start { admin, broker, consumer, target, .. } = self.start;
        let (slot, queue) = (target.slot(), &consumer.queue);
        let accepts_loss = claim.purpose == Purpose::Restore && claim.since.is_some();
        // This comes first, so that a login which may not bind changes nothing.
        let sink = match claim.purpose {
            Purpose::History => None,
            Purpose::Restore | Purpose::Rebuild => Some(Box::pin(Sink::open(broker, &self.topology)).await?),
        };
        claim.write(admin, slot, queue).await?;
        consumers::save(admin, slot, &record).await?;
        if self.steps.unbinds {
            Box::pin(unbind_topology(broker, &self.topology)).await?;
        }
        let unbound = Topology { patterns: Vec::new(), ..self.topology.clone() };
        Box::pin(declare_topology(broker, &unbound, false)).await?;
        if self.steps.clears {
            let cut = self.start.settle().await?;
            Box::pin(self.survey(&cut)).await?;
            let copies = std::mem::take(&mut self.copies);
            let requeued =
                Box::pin(remove_messages(broker, &consumer.queues(), |message| copies.contains(message)))
                    .await?;
            if requeued > 0 {
                notice(&format!(
                    "requeued {}, such as another service's. Let the consumer handle those without a restart, which could \
                     reorder them",
                    count(requeued, "other message")
                ));
            }
        }
        if let Some(inbox) = inbox {
            Box::pin(self.forget(&inbox)).await?;
            Claim { has_forgotten: true, ..claim }.write(admin, slot, queue).await?;
        }
        let rounds = Box::pin(self.send_and_bind()).await?;
        if let Some(sink) = sink {
            sink.close().await;
        }
        if accepts_loss {
            Box::pin(self.start.accept_inbox()).await?;
        }
        check_lock(&self.start.lock).await?;
        record.finish_fill();
        consumers::save(admin, slot, &record).await?;
        Claim::release(admin, slot, queue).await?;
        Ok(rounds)
    }

    async fn forget(&self, inbox: &Records<'_>) -> anyhow::Result<()> {
        // The user has undone the effects of exactly this period.
        let mut rounds = Rounds::new(self.start, self.selection.clone().by_time());
        let mut round = rounds.open(&self.start.pause(Duration::ZERO).await?.cut).await?;
        while let Some(messages) = rounds.take(&mut round).await? {
            inbox.forget(&messages).await?;
        }
        Box::pin(self.start.accept_inbox()).await
    }

    async fn send_and_bind(&self) -> anyhow::Result<Rounds<'a>> {
        let Start { admin, broker, config, target, .. } = self.start;
        let mut sender =
            Sender::connect(broker, config.rabbitmq.events_per_key, self.start.patience()).await?;
        let mut rounds = Rounds::new(self.start, self.selection.clone());
        for _ in 0..ATTEMPTS {
            let round = self.catch_up(&mut rounds, &mut sender).await?;
            let length = PAUSE_USUAL.max(2 * (BIND_TIME + round));
            if length > PAUSE_MAX {
                break;
            }
            let _turn = take_turn(admin, target.slot(), PAUSE_MAX).await?;
            let pause = self.start.pause(length).await?;
            let is_bound = Box::pin(self.finish(&pause, &mut rounds, &mut sender)).await;
            let ended = pause.end().await;
            if is_bound? {
                sender.close().await;
                return ended.map(|()| rounds);
            }
        }
        bail!(
            "send the last events during a pause of the relay: the outbox takes too long to read, or the relay is behind or \
             waits for RabbitMQ. See postrider status"
        )
    }

    /// Sends the last round and binds the queue. Returns false if too little of the pause is left for that.
    async fn finish(
        &self,
        pause: &Pause<'_>,
        rounds: &mut Rounds<'_>,
        sender: &mut Sender,
    ) -> anyhow::Result<bool> {
        rounds.send(&pause.cut, sender).await?;
        check_lock(&self.start.lock).await?;
        if !pause.lasts(BIND_TIME).await? {
            return Ok(false);
        }
        Box::pin(bind_topology(&self.start.broker, &self.topology)).await?;
        if !pause.lasts(Duration::ZERO).await? {
            bail!("bind its queue during the relay's pause, so the queue may lack events");
        }
        Ok(true)
    }

    /// Sends rounds until they are short or no longer get shorter, and returns the duration of the last.
    async fn catch_up(&self, rounds: &mut Rounds<'_>, sender: &mut Sender) -> anyhow::Result<Duration> {
        let mut previous = Duration::MAX;
        loop {
            let pause = self.start.pause(Duration::ZERO).await?;
            let began = Instant::now();
            rounds.send(&pause.cut, sender).await?;
            let took = began.elapsed();
            if took <= SHORT_ROUND || took > previous / 5 * 4 {
                return Ok(took);
            }
            previous = took;
        }
    }
}

impl Start<'_> {
    pub(super) async fn pause(&self, length: Duration) -> anyhow::Result<Pause<'_>> {
        Pause::begin(self.admin, self.target, length, self.patience()).await
    }

    /// Waits until whatever the relay has published so far is in its queues, and visible in the outbox.
    pub(super) async fn settle(&self) -> anyhow::Result<Cut> {
        for _ in 0..ATTEMPTS {
            let _turn = take_turn(self.admin, self.target.slot(), PAUSE_MAX).await?;
            let pause = self.pause(PAUSE_USUAL).await?;
            let (cut, was_quiet) = (pause.cut.clone(), pause.lasts(Duration::ZERO).await?);
            pause.end().await?;
            if was_quiet {
                return Ok(cut);
            }
        }
        bail!("pause the relay: it is behind, or waits for RabbitMQ. See postrider status")
    }
}
