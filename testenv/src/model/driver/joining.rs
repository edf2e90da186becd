//! Runs a [`Joining`], and compares the queues of the new consumer and of an older one with the outbox. The [`operator`] then
//! edits the sections.

mod operator;
mod services;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

use super::configure;
use super::database::{ADMIN, Clusters, OPERATOR, RELAY, WRITER};
use crate::consumer::{Consumer, Delivery, Queue};
use crate::model::joining::{Disturbance, Joining};
use crate::model::step::{RelayName, Setup};
use crate::process::{Account, WorkDir, seed};
use crate::relay::{Program, Relay};
use crate::{Sql, eventually};

const FILE: &str = "postrider.toml";

/// The events before the start. Every tenth is a customer's, for which the new consumer is not bound.
const HISTORY: &str = "
select count(postrider.emit(case when n % 10 = 0 then 'customer' else 'order' end, (n % 299)::text, 'changed', '{}'))
from generate_series(1, 4000) n";

/// These need a short transaction of their own, because a timer that is due at its commit cannot be replaced.
const TIMERS: &str = "
select postrider.schedule('order', '1', 'reminder', '{}', now() + interval '1 s', name => 'replaced');
select postrider.schedule('order', '1', 'reminder', '{}', now() + interval '1 s', name => 'replaced');
select postrider.schedule('order', '2', 'reminder', '{}', now() + interval '1 day')";

/// The events that consumers must get, in the order of their aggregates.
const EXPECTED: &str = "
select id::text, aggregate_type || '/' || aggregate_id, due_at from postrider.outbox o
where (due_at > now() + interval '1 hour') is not true
  and not exists (select from postrider.cancellation where outbox_id = o.id::text)
order by insert_order, ctid";

/// The relay's last pause, and whether it is in force.
const LAST_PAUSE: &str = "
select key::bigint, value ->> 'done' = '1' from postrider.relay, jsonb_each(replays) order by 1 desc limit 1";

const OPERATORS: &str = "select from pg_stat_activity where usename = $1";

/// Only the transactions around the beginning of the pause may arrive twice.
const DUPLICATES_MAX: usize = 100;

struct Event {
    id: String,
    aggregate: String,
    due: Option<SystemTime>,
}

fn older_section(name: &str) -> String {
    format!("[[consumer]]\nname = '{name}'\nbind = ['#']\ninbox = false\n")
}

pub(in crate::model) struct JoiningDriver<'a> {
    clusters: &'a Clusters,
    amqp_url: &'a str,
    joining: &'a Joining,
    program: Program,
    /// The names of the two consumers and of their queues.
    old: String,
    new: String,
    admin: Sql,
    patience: Duration,
    folder: WorkDir,
}

impl<'a> JoiningDriver<'a> {
    /// Creates the database, and applies the descriptions of both consumers.
    pub(in crate::model) async fn start(
        clusters: &'a Clusters,
        amqp_url: &'a str,
        binary: &Path,
        joining: &'a Joining,
        patience: Duration,
    ) -> Result<Self> {
        clusters.reset(joining.source).await?;
        let exchange = format!("joining-{:x}", seed::random());
        let (old, new) = (format!("{exchange}-old"), format!("{exchange}-new"));
        let folder = WorkDir::create("joining", Account::current())?;
        let partitions = if joining.has_partitions { "partitions = 2" } else { "" };
        let sections = format!(
            "{}[[consumer]]\nname = '{new}'\nbind = ['order.*']\ninbox = false\nhistory = true\n{partitions}",
            older_section(&old)
        );
        folder.write(FILE, &sections)?;
        let program = configure(Program::new(binary), &Setup::default(), RelayName::First)
            .argument("--config")
            .argument(folder.folder().join(FILE))
            .set("rabbitmq.routing_key", "{aggregate_type}.{event_type}")
            .set("rabbitmq.url", amqp_url)
            .set("rabbitmq.exchange", exchange);
        let admin = clusters.connect(ADMIN).await?;
        let driver = Self { clusters, amqp_url, joining, program, old, new, admin, patience, folder };
        driver.program(ADMIN).expect(&["init", "--roles", "--source", &joining.source.to_string()]).await?;
        driver.program(ADMIN).expect(&["consumers", "apply"]).await?;
        Ok(driver)
    }

    pub(in crate::model) async fn run(&self) -> Result<()> {
        let mut relay = self.program(RELAY).run()?;
        relay.wait_ready(self.patience).await?;
        Box::pin(self.start_under_traffic(&mut relay)).await?;
        Box::pin(operator::run(self, &relay)).await?;
        for queue in self.new_queues().into_iter().chain([Queue::existing(self.amqp_url, &self.old)]) {
            queue.delete().await?;
        }
        Ok(())
    }

    async fn start_under_traffic(&self, relay: &mut Relay) -> Result<()> {
        let old = [Consumer::start(&Queue::existing(self.amqp_url, &self.old)).await?];
        let writer = self.clusters.connect(WRITER).await?;
        writer.batch_execute(HISTORY).await?;
        writer.batch_execute(TIMERS).await?;
        let is_writing = Cell::new(true);
        let join = async {
            let is_exact = self.join(relay).await?;
            let mut consumers = Vec::new();
            for queue in self.new_queues() {
                consumers.push(Consumer::start(&queue).await?);
            }
            let after_join = old[0].count();
            eventually("the relay to resume", self.patience, async || {
                Ok((old[0].count() > after_join + 100).then_some(()))
            })
            .await?;
            is_writing.set(false);
            anyhow::Ok((consumers, is_exact))
        };
        let ((new, is_exact), (), ()) =
            tokio::try_join!(join, self.write(0, &is_writing), self.write(1, &is_writing))?;

        let rows = self.admin.query(EXPECTED, &[]).await?;
        let mut events: Vec<_> =
            rows.iter().map(|row| Event { id: row.get(0), aggregate: row.get(1), due: row.get(2) }).collect();
        let has_takeover =
            |one: &Disturbance| matches!(one, Disturbance::Takeover | Disturbance::TakeoverInPause);
        let duplicates = (!self.joining.disturbances.iter().any(has_takeover)).then_some(0);
        self.check(&old, &events, duplicates).await.context("check the older consumer")?;
        events.retain(|event| event.aggregate.starts_with("order/"));
        self.check(&new, &events, is_exact.then_some(DUPLICATES_MAX))
            .await
            .context("check the new consumer")?;

        let operator = self.program(OPERATOR);
        let before: usize = new.iter().map(Consumer::count).sum();
        operator
            .expect(&[
                "replay",
                "--queue",
                &self.new,
                "--aggregate",
                "customer/10",
                "--aggregate",
                "order/10",
            ])
            .await?;
        let replayed = events.iter().filter(|event| event.aggregate == "order/10").count();
        eventually("the replayed events", self.patience, async || {
            Ok((new.iter().map(Consumer::count).sum::<usize>() >= before + replayed).then_some(()))
        })
        .await?;
        self.check(&new, &events, None).await.context("check the new consumer after a replay")?;
        // The older consumer was bound before the first event, so it lacks no history.
        let answer = operator.expect(&["consumers", "start", &self.old]).await?;
        ensure!(answer.contains("already been started"), "start a live consumer: {answer}");
        Ok(())
    }

    fn program(&self, role: &str) -> Program {
        self.program.clone().set("postgres.url", self.clusters.url(role))
    }

    fn new_queues(&self) -> Vec<Queue> {
        let suffixes: &[&str] = if self.joining.has_partitions { &[".0", ".1"] } else { &[""] };
        suffixes
            .iter()
            .map(|suffix| Queue::existing(self.amqp_url, &format!("{}{suffix}", self.new)))
            .collect()
    }

    /// Writes to a few of the old aggregates, which no other writer uses. A statement fails if it waits for a lock.
    async fn write(&self, writer: u32, is_writing: &Cell<bool>) -> Result<()> {
        let sql = self.clusters.connect(WRITER).await?;
        sql.batch_execute("set lock_timeout = '1s'").await?;
        let mut number = 0;
        while is_writing.get() {
            number += 1;
            let aggregate = number % 3 * 2 + writer;
            let emit =
                |more: &str| format!("postrider.emit('order', '{aggregate}', 'changed', '{{}}'{more})");
            let timer = emit(", due_at => clock_timestamp() + interval '1500 ms'");
            let statements = match number % 8 {
                0 | 4 => format!("select {timer}"),
                1 => format!("select postrider.cancel({timer})"),
                2 => format!(
                    "begin; savepoint s; select {}; release s; select pg_sleep(0.03); commit",
                    emit("")
                ),
                _ => format!("select {}", emit("")),
            };
            sql.batch_execute(&statements).await.context("write an event during the start")?;
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Runs the command until it succeeds. Returns false if a relay was killed too late to disturb it, which causes duplicates.
    async fn join(&self, relay: &mut Relay) -> Result<bool> {
        let (operator, arguments) = (self.program(OPERATOR), ["consumers", "start", &self.new]);
        let mut standby = self.standby().await?;
        let (mut command, mut killed_after) = (operator.start(&arguments)?, None);
        for &disturbance in &self.joining.disturbances {
            if !self.freeze(&mut command, disturbance).await? {
                // A disturbance of the pause can make it fail.
                command = operator.start(&arguments)?;
                continue;
            }
            match disturbance {
                Disturbance::Kill => {
                    command.kill().await?;
                    eventually("its lock to be released", self.patience, async || {
                        Ok(self.admin.query(OPERATORS, &[&OPERATOR]).await?.is_empty().then_some(()))
                    })
                    .await?;
                    command = operator.start(&arguments)?;
                }
                Disturbance::Takeover | Disturbance::TakeoverInPause => {
                    killed_after = Some(self.last_pause().await?.0);
                    // Dropping the active relay kills it.
                    *relay = standby;
                    relay.wait_ready(self.patience).await?;
                    standby = self.standby().await?;
                }
                Disturbance::MissedPause => {}
            }
            eventually("the pause to end", self.patience, async || {
                Ok((!self.last_pause().await?.1).then_some(()))
            })
            .await?;
            command.signal(Signal::SIGCONT)?;
        }
        if !command.wait_exit(self.patience).await?.success() {
            let log = command.log_text();
            ensure!(log.contains("bind its queue during the relay's pause"), "start the consumer:\n{log}");
            operator.expect(&arguments).await?;
        }
        Ok(killed_after < Some(self.last_pause().await?.0))
    }

    async fn standby(&self) -> Result<Relay> {
        let mut standby = self.program(RELAY).run()?;
        standby.wait_reason("standby", self.patience).await?;
        Ok(standby)
    }

    async fn last_pause(&self) -> Result<(i64, bool)> {
        let rows = self.admin.query(LAST_PAUSE, &[]).await?;
        Ok(rows.first().map_or((0, false), |row| (row.get(0), row.get(1))))
    }

    /// Stops the command at the point of a disturbance. Returns false if it has ended before.
    async fn freeze(&self, command: &mut Relay, disturbance: Disturbance) -> Result<bool> {
        let (queue, end) = (self.new_queues().remove(0), Instant::now() + self.patience);
        while command.is_running()? {
            let has_arrived = match disturbance {
                Disturbance::Takeover | Disturbance::Kill => queue.depth().await.is_ok_and(|depth| depth > 0),
                Disturbance::TakeoverInPause | Disturbance::MissedPause => self.last_pause().await?.1,
            };
            if has_arrived {
                return command.signal(Signal::SIGSTOP).map(|()| true);
            }
            ensure!(Instant::now() < end, "reach the point of {disturbance:?}:\n{}", command.log_text());
            sleep(Duration::from_millis(5)).await;
        }
        Ok(false)
    }

    /// Waits for `events`, and checks what has arrived. With a limit for the `duplicates`, no timer may be among them.
    async fn check(&self, consumers: &[Consumer], events: &[Event], duplicates: Option<usize>) -> Result<()> {
        let distinct = || consumers.iter().map(Consumer::distinct).sum::<usize>();
        let waited =
            eventually("all events", self.patience, async || Ok((distinct() >= events.len()).then_some(())))
                .await;
        let by_id: BTreeMap<_, _> = events.iter().map(|event| (&*event.id, event)).collect();
        let queues: Vec<Vec<Delivery>> = consumers.iter().map(Consumer::deliveries).collect();
        let (mut seen, mut repeated, mut arrived) = (BTreeSet::new(), 0, BTreeMap::<_, Vec<_>>::new());
        let mut partitions = BTreeMap::new();
        for (partition, delivery) in
            queues.iter().enumerate().flat_map(|(at, all)| all.iter().map(move |one| (at, one)))
        {
            let id = delivery.message_id();
            let event = by_id.get(id).with_context(|| format!("it must not get {delivery:?}"))?;
            let aggregate = &*event.aggregate;
            ensure!(
                *partitions.entry(aggregate).or_insert(partition) == partition,
                "{aggregate} is in two partitions"
            );
            ensure!(event.due <= Some(delivery.arrived_at), "the timer {id} has arrived early");
            if !seen.insert(id) {
                ensure!(event.due.is_none() || duplicates.is_none(), "the timer {id} has arrived twice");
                repeated += 1;
            } else if event.due.is_none() {
                arrived.entry(aggregate).or_default().push(id);
            }
        }
        let missing: Vec<_> =
            events.iter().filter(|event| !seen.contains(&*event.id)).map(|it| (&it.id, it.due)).collect();
        waited.with_context(|| format!("it lacks {missing:?}"))?;
        ensure!(duplicates.is_none_or(|most| repeated <= most), "{repeated} events have arrived twice");
        let mut expected = BTreeMap::<_, Vec<_>>::new();
        for event in events.iter().filter(|event| event.due.is_none()) {
            expected.entry(&*event.aggregate).or_default().push(&*event.id);
        }
        for (aggregate, ids) in expected {
            ensure!(
                arrived.get(aggregate) == Some(&ids),
                "{aggregate} is out of order: {:?}",
                arrived.get(aggregate)
            );
        }
        Ok(())
    }
}
