//! `postrider consumers start`: fills a new queue with the retained events, and then binds it.
//!
//! The command publishes the history itself, while the queue is unbound and the relay goes on as usual. It does so in rounds, each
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
//! A repeated start begins again with an unbound and empty queue, so nothing depends on where the previous one has stopped.

mod history;
mod pause;
mod queries;
mod rounds;
mod sender;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use postrider_config::{Config, ConfigError, Consumer, build};
use postrider_lookup::consumers::description;
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::prune::pruned_until;
use postrider_postgres::{Admin, RelayTarget, consumers};
use postrider_rabbitmq::{
    Settings, Topology, bind_topology, declare_topology, purge_topology, queue_length, unbind_topology,
};
use postrider_relay::{RowFilter, ShellCommand};
use postrider_terminal::table::count;
use postrider_terminal::{notice, print};

use self::pause::Pause;
use self::queries::{check_lock, is_claimed};
use self::rounds::Rounds;
use self::sender::Sender;
use super::arguments::StartArgs;
use super::permissions;
use crate::connection::connect_to_relay;
use crate::decisions::requests::check_relay_reads_requests;
use crate::exit::failure;
use crate::queues;

/// A round that takes no longer than this is followed by the last one.
const SHORT_ROUND: Duration = Duration::from_millis(500);
/// The part of a pause that must be left for binding the queue.
const BIND_TIME: Duration = Duration::from_secs(1);
/// The relay shortens a longer pause.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How often the command tries to finish within a pause.
const ATTEMPTS: u32 = 4;

pub(super) async fn start(config: &Config, args: &StartArgs) -> anyhow::Result<ExitCode> {
    let name = &args.name;
    let consumer = config.consumers.iter().find(|consumer| consumer.name == *name).ok_or_else(|| {
        ConfigError(format!(
            "start the consumer {name:?}: the configuration has no [[consumer]] section with that name"
        ))
    })?;
    check_marking(config, args)?;
    let target = build::target(config)?;
    let admin = connect_to_relay(config, Intent::UseTables).await?;
    preflight::require_set_up(&admin).await?;
    consumers::require_table(&admin).await?;
    check_relay_reads_requests(&admin, &target).await?;
    let Some(lock) = queries::lock(&admin, &consumer.queue).await? else {
        return Ok(failure(&format!(
            "another command is starting the consumer {name:?}; wait until it has ended"
        )));
    };
    let broker = Box::pin(permissions::settings(config)).await?;
    let (broker, topology) = super::topology(config, &broker, consumer)?;
    let start = Start { config, args, consumer, target: &target, admin: &admin, lock, broker, topology };
    if let Some(code) = start.check_queue().await? {
        return Ok(code);
    }
    // Nothing is changed unless a relay answers.
    Pause::begin(&admin, &target, Duration::ZERO, start.patience()).await?;
    Box::pin(start.prepare_queue()).await?;
    let rounds = Box::pin(start.send_and_bind()).await.with_context(|| {
        let command = ShellCommand::new("postrider consumers start").argument(name);
        format!("start the consumer {name:?}, which `{command}` repeats from the beginning")
    })?;
    consumers::record_history(&admin, target.slot(), name).await?;
    queries::release(&admin, target.slot(), &consumer.queue).await?;
    if let Some(time) = pruned_until(&admin, &target, "-infinity").await? {
        notice(&format!("the history lacks the events up to {time} that have been pruned"));
    }
    if rounds.filtered > 0 {
        notice(&format!("rows skipped by outbox.only: {} (--include-filtered sends them)", rounds.filtered));
    }
    print(&format!(
        "sent {} to the queue {:?}, which now receives new events\n",
        count(rounds.events, "retained event"),
        consumer.queue
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Refuses a filter that would leave out every row that the relay has marked, and warns if it deletes the rows.
fn check_marking(config: &Config, args: &StartArgs) -> Result<(), ConfigError> {
    let Some(marking) = config.outbox.marking() else { return Ok(()) };
    let Some(column) = marking.column() else {
        notice("the history lacks the published events, because outbox.delete_published deletes their rows");
        return Ok(());
    };
    if !args.include_filtered && RowFilter::new(build::mapping(config)).is_some_and(|only| only.reads(column))
    {
        return Err(ConfigError(format!(
            "read the history: outbox.only leaves out the rows that are marked in {column}; add --include-filtered"
        )));
    }
    Ok(())
}

struct Start<'a> {
    config: &'a Config,
    args: &'a StartArgs,
    consumer: &'a Consumer,
    target: &'a RelayTarget,
    admin: &'a Admin,
    lock: Admin,
    /// The login that declares the queue, and the exchange to which that is bound.
    broker: Settings,
    topology: Topology,
}

impl<'a> Start<'a> {
    fn patience(&self) -> Duration {
        Duration::from_secs(self.args.wait)
    }

    /// Returns the exit code if the queue exists and is not that of an unfinished start.
    async fn check_queue(&self) -> anyhow::Result<Option<ExitCode>> {
        let (Consumer { name, queue, .. }, slot) = (self.consumer, self.target.slot());
        let records = consumers::recorded(self.admin, slot).await?;
        let started = records.iter().find(|record| record.description.name == *name && record.is_started);
        if Box::pin(queue_length(&self.broker, queue)).await?.is_none() {
            if let Some(old) = started.map(|record| &record.description.queue).filter(|old| *old != queue) {
                notice(&format!("the earlier queue {old:?} is still bound; delete it"));
            }
            return Ok(None);
        }
        match started {
            None if is_claimed(self.admin, slot, queue).await? => Ok(None),
            Some(record)
                if self.consumer.history && record.since.is_none() && record.description.queue == *queue =>
            {
                print(&format!("the consumer {name:?} has already been started\n"))?;
                Ok(Some(ExitCode::SUCCESS))
            }
            _ => {
                let delete = |queue: &String| {
                    let command = ShellCommand::new("rabbitmqctl delete_queue");
                    format!("\n  {}", command.option("-p", self.broker.endpoints[0].vhost()).argument(queue))
                };
                Ok(Some(failure(&format!(
                    "the queue {queue:?} already receives new events, so the history would arrive after them. Stop the \
                     consumer, and if it has handled any, remove their effects and their rows in its inbox. Then delete the \
                     queue and repeat this command:{}",
                    self.consumer.queues().iter().map(delete).collect::<String>()
                ))))
            }
        }
    }

    /// Leaves the queue unbound and empty.
    async fn prepare_queue(&self) -> anyhow::Result<()> {
        let (Consumer { name, queue, .. }, slot) = (self.consumer, self.target.slot());
        // This checks the patterns too.
        Box::pin(queues::declare(&self.broker, &self.topology, true)).await?;
        consumers::record(self.admin, slot, &description(self.consumer)).await?;
        queries::claim(self.admin, slot, name, queue).await?;
        // The exchange of deleted partitions keeps its bindings, which would feed the new ones at once.
        Box::pin(unbind_topology(&self.broker, &self.topology)).await?;
        let unbound = Topology { patterns: Vec::new(), ..self.topology.clone() };
        Box::pin(declare_topology(&self.broker, &unbound, false)).await?;
        Ok(Box::pin(purge_topology(&self.broker, &self.topology)).await?)
    }

    async fn send_and_bind(&self) -> anyhow::Result<Rounds<'a>> {
        let mut sender =
            Sender::connect(&self.broker, self.config.rabbitmq.events_per_key, self.patience()).await?;
        let mut rounds =
            Rounds::new(self.admin, self.target, self.config, self.consumer, self.args.include_filtered);
        for attempt in 0..ATTEMPTS {
            let round = self.catch_up(&mut rounds, &mut sender).await?;
            let length = BIND_TIME + (BIND_TIME + 2 * round) * (1 << attempt);
            if length > PAUSE_MAX {
                break;
            }
            let pause = Pause::begin(self.admin, self.target, length, self.patience()).await?;
            rounds.send(pause.cut, &mut sender).await?;
            check_lock(&self.lock).await?;
            if !pause.lasts(BIND_TIME).await? {
                continue;
            }
            Box::pin(bind_topology(&self.broker, &self.topology)).await?;
            if !pause.lasts(Duration::ZERO).await? {
                bail!("bind its queue during the relay's pause, so the queue may lack events");
            }
            sender.close().await;
            return Ok(rounds);
        }
        bail!(
            "send the last events during a pause of the relay: the outbox takes too long to read, or the relay is behind or \
             waits for RabbitMQ. See postrider status"
        )
    }

    /// Sends rounds until they are short or no longer get shorter, and returns the duration of the last.
    async fn catch_up(&self, rounds: &mut Rounds<'_>, sender: &mut Sender) -> anyhow::Result<Duration> {
        let mut previous = Duration::MAX;
        loop {
            let began = Instant::now();
            let pause = Pause::begin(self.admin, self.target, Duration::ZERO, self.patience()).await?;
            rounds.send(pause.cut, sender).await?;
            let took = began.elapsed();
            if took <= SHORT_ROUND || took > previous / 5 * 4 {
                return Ok(took);
            }
            previous = took;
        }
    }
}
