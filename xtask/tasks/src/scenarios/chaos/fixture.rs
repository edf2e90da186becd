//! The chaos scenario's servers, proxies, relays and consumer.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, Delivery};
use testenv::oracle::{Quarantine, Slot};
use testenv::relay::{Program, Relay};
use testenv::{Link, Pair, PostgresOptions, Protocol, RabbitMqOptions, Source, TestEnv, eventually};
use tokio::time::sleep;

use super::fault::Inner;

/// The timeout for each step.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// How long a relay may take to catch up before it is stopped anyway.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Fixture {
    pub(super) env: TestEnv,
    pub(super) source: Source,
    pub(super) postgres_link: Link,
    pub(super) broker_link: Link,
    program: Program,
    /// Every relay started so far, kept for its log. The last one is active.
    relays: Vec<Relay>,
    peak_bytes: u64,
    consumer: Option<Consumer>,
    /// The deliveries of consumers that have been stopped.
    deliveries: Vec<Delivery>,
    // Dropped last, after the clients of these servers.
    pub(super) pair: Pair,
}

impl Fixture {
    pub(super) async fn new(binary: &Path, source: Source, spill_bytes: u64) -> Result<Self> {
        let pair = Pair::start(PostgresOptions::for_source(source), RabbitMqOptions::default()).await?;
        let env = TestEnv::with_source(pair.scope("chaos").await?, binary, source).await?;
        Quarantine::watch_spilling(&*env.sql().await?).await?;
        pair.rabbitmq.remember_queues().await?;
        let postgres_link = Link::start(pair.postgres.port(), Protocol::Postgres)?;
        let broker_link = Link::start(pair.rabbitmq.port(), Protocol::Amqp)?;
        let postgres_url =
            format!("{}?options=-c%20wal_sender_timeout%3D6s", postgres_link.through(&env.relay_url()));
        let program = env
            .program
            .clone()
            .set("postgres.url", postgres_url)
            .set("rabbitmq.url", broker_link.through(&env.scope.amqp_url()))
            // Short timeouts let faults of a few seconds trigger every recovery path.
            .set("rabbitmq.heartbeat_s", "2")
            .set("rabbitmq.confirm_timeout_ms", "4000")
            .set("limits.in_flight_events", "1000")
            .set("limits.spill_bytes", spill_bytes.to_string())
            .set("retry.max_ms", "1000")
            .set("retry.attempts", "5");
        let program =
            if source == Source::Polling { program.set("polling.lease_ms", "4000") } else { program };
        let (relays, deliveries, consumer) = (Vec::new(), Vec::new(), None);
        Ok(Self {
            env,
            source,
            postgres_link,
            broker_link,
            program,
            relays,
            peak_bytes: 0,
            consumer,
            deliveries,
            pair,
        })
    }

    /// The active relay.
    pub(super) fn relay(&mut self) -> &mut Relay {
        self.relays.last_mut().expect("a relay is started before the first fault")
    }

    /// Starts another relay without waiting for it to become ready.
    pub(super) fn start(&mut self) -> Result<()> {
        self.relays.push(self.program.run()?);
        Ok(())
    }

    /// Kills the relay with SIGKILL.
    pub(super) async fn kill(&mut self) -> Result<()> {
        self.note_memory()?;
        self.relay().kill().await
    }

    /// Stops the relay with SIGTERM and checks its exit code.
    pub(super) async fn end(&mut self) -> Result<()> {
        self.note_memory()?;
        let exit = self.relay().terminate(LIMIT).await?;
        ensure!(exit.success(), "end the relay: {exit}");
        Ok(())
    }

    /// Stops the relay with SIGTERM and queues a fault marker. The marker allows no duplicate, unless an earlier fault
    /// may still cause some, or the relay has warned that it could not deliver everything in time.
    pub(super) async fn end_and_mark(&mut self) -> Result<()> {
        let has_caught_up = self.wait_caught_up(CATCH_UP_LIMIT).await.is_ok();
        self.end().await?;
        let log = self.relay().log_text();
        let has_warned =
            ["may be delivered again", "drain timeout"].iter().any(|warning| log.contains(warning));
        if has_caught_up && !has_warned {
            self.env.queue.add_fault_marker(u64::MAX.into()).await
        } else {
            self.add_fault_marker_when_inactive().await
        }
    }

    /// Starts a standby, kills the active relay and waits for the takeover.
    pub(super) async fn fail_over(&mut self) -> Result<()> {
        let first = self.wait_reader("read by the first relay", |_| true).await?;
        self.start()?;
        self.relay().wait_reason("standby", LIMIT).await?;
        let at = self.relays.len() - 2;
        self.peak_bytes = self.peak_bytes.max(self.relays[at].usage()?.peak_rss_bytes);
        self.relays[at].kill().await?;
        self.wait_reader("read by the second relay", |pid| pid != first).await.map(drop)
    }

    async fn wait_reader(&self, what: &str, wanted: impl Fn(i32) -> bool) -> Result<i32> {
        let sql = self.env.sql().await?;
        let is_read = |slot: &Slot| slot.active_pid.is_some_and(&wanted);
        let slot = Slot::wait(&sql, self.env.name(), what, LIMIT, is_read).await?;
        slot.active_pid.context("find the slot's reader")
    }

    /// Applies `inner` and restarts the relay without waiting for it to become ready.
    pub(super) async fn inner(&mut self, inner: Inner) -> Result<()> {
        match inner {
            Inner::Nothing => return Ok(()),
            Inner::RelayKilled => self.kill().await?,
            Inner::RelayTerminated => self.end().await?,
        }
        self.start()
    }

    /// Sleeps for `time`, applying `inner` halfway through.
    pub(super) async fn hold(&mut self, time: Duration, inner: Inner) -> Result<()> {
        sleep(time / 2).await;
        self.inner(inner).await?;
        sleep(time / 2).await;
        Ok(())
    }

    /// Fails if the relay has exited, which no fault should cause.
    pub(super) fn ensure_running(&mut self) -> Result<()> {
        self.note_memory().context("find the relay running: it has ended by itself")
    }

    /// The peak resident memory of any relay so far.
    pub(super) fn peak_bytes(&self) -> u64 {
        self.peak_bytes
    }

    fn note_memory(&mut self) -> Result<()> {
        ensure!(self.relay().is_running()?, "inspect the relay: it has ended");
        self.peak_bytes = self.peak_bytes.max(self.relay().usage()?.peak_rss_bytes);
        Ok(())
    }

    /// Queues a fault marker with the current slot position.
    pub(super) async fn add_fault_marker(&self) -> Result<()> {
        self.env.add_fault_marker().await
    }

    /// Waits until the slot is inactive, then queues a fault marker.
    pub(super) async fn add_fault_marker_when_inactive(&self) -> Result<()> {
        let slot = Slot::wait_free(&*self.env.sql().await?, self.env.name(), LIMIT).await?;
        self.env.queue.add_fault_marker(slot.confirmed_flush_lsn).await
    }

    /// Starts the consumer unless it is running.
    pub(super) async fn consume(&mut self) -> Result<()> {
        if self.consumer.is_none() {
            self.consumer = Some(Consumer::start(&self.env.queue).await?);
        }
        Ok(())
    }

    /// Stops the consumer cleanly. Unacknowledged messages stay in the queue.
    pub(super) async fn pause_consuming(&mut self) -> Result<()> {
        if let Some(consumer) = self.consumer.take() {
            self.deliveries.extend(consumer.stop().await?);
        }
        Ok(())
    }

    /// Drains the queue and returns all deliveries of the run in arrival order.
    pub(super) async fn empty(&mut self) -> Result<Vec<Delivery>> {
        self.pause_consuming().await?;
        self.deliveries.extend(testenv::consumer::drain(&self.env.queue).await?);
        Ok(std::mem::take(&mut self.deliveries))
    }

    /// Waits until everything committed so far is acknowledged.
    pub(super) async fn wait_caught_up(&mut self, limit: Duration) -> Result<()> {
        let sql = self.env.sql().await?;
        let end = Slot::end(&sql, self.env.name()).await?;
        let mut position = None;
        let followed = eventually(format!("the slot to reach {end}"), limit, async || {
            self.ensure_running()?;
            let slot = self.env.slot().await?;
            position = Some(slot.confirmed_flush_lsn);
            Ok((slot.confirmed_flush_lsn >= end).then_some(()))
        })
        .await;
        followed.with_context(|| format!("the slot is at {position:?}"))
    }

    /// Saves the relay and server logs and returns their directory.
    pub(super) fn save_logs(&self, seed: u64) -> Result<PathBuf> {
        let folder = std::env::temp_dir().join(format!("postrider-chaos-{seed}"));
        std::fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
        let write = |name: &str, text: &str| {
            std::fs::write(folder.join(name), text).with_context(|| format!("write {name}"))
        };
        for (number, relay) in self.relays.iter().enumerate() {
            write(&format!("relay-{number}.log"), &relay.log_text())?;
        }
        write("postgres.log", &self.pair.postgres.log())?;
        write("rabbitmq.log", &self.pair.rabbitmq.log())?;
        Ok(folder)
    }
}
