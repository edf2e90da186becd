//! One consumer under steady traffic: its speed, its backlog, its readiness, its sessions and its neighbour.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::link::delay::Delay;
use testenv::{LIMIT, Pooler};
use tokio::time::{Instant, sleep, timeout};

use crate::env::{PASSWORD, TestEnv};
use crate::loops::{Consumer, SHORT_TIMEOUT, Subject};
use crate::modes::Variant;
use crate::neighbour::{self, Neighbour, SHORT_REQUEST};
use crate::traffic::{Traffic, expect_order};

pub(super) const WORKERS: u32 = 2;
/// The usual number of aggregates.
pub(super) const AGGREGATES: u32 = 20;
/// The traffic as a share of what the consumer can handle.
const LOAD: f64 = 0.7;
const ROUND_TRIP: Duration = Duration::from_millis(100);
/// How long a consumer may be ready without handling anything. This allows for the handler's time limit, and for the
/// deadline of a statement.
const LONGEST_READY_STALL: Duration = Duration::from_secs(30);
/// As with the defaults, this is longer than the deadline.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(10);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The backlog has a level if it stays there for this many samples.
const STEADY_SAMPLES: u32 = 5;

pub(super) struct Run {
    pub(super) consumer: Consumer,
    pub(super) env: TestEnv,
    pub(super) traffic: Traffic,
    /// The proxy through which the consumer reaches the primary or its pooler.
    pub(super) delay: Delay,
    /// Whether a fault has broken the connections of the consumer's process.
    pub(super) had_network_fault: bool,
    neighbour: Neighbour,
    _pooler: Option<Pooler>,
    subject: Subject,
    name: String,
    /// The messages per second that the consumer can handle for one aggregate.
    serial_rate: f64,
    /// The same for enough aggregates to occupy all workers.
    parallel_rate: f64,
    /// The highest backlog in the samples before the current fault.
    level: u32,
    latest: Sample,
    /// When the consumer last made progress, had nothing to do, or said that it was not ready.
    truthful_at: Instant,
    /// How many sessions the consumer and its neighbour may have on the server.
    allowed_sessions: u32,
    /// For how many samples in a row there have been more.
    crowded_samples: u32,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    handled: u32,
    /// The messages of the traffic that are queued, unacknowledged or deferred.
    backlog: u32,
    pub(super) deferred: u32,
    pub(super) is_ready: bool,
}

impl Run {
    /// Starts the consumer and measures its speed.
    pub(super) async fn start(subject: Subject, env: TestEnv, name: String) -> Result<Self> {
        let port = env.scope.addresses().postgres_port;
        let pooler = if subject.mode.pooled {
            Some(Pooler::start(port, &env.role, PASSWORD, "").await?)
        } else {
            None
        };
        let port = pooler.as_ref().map_or(port, Pooler::port);
        let neighbour = Neighbour::start(&env, port, 1, SHORT_REQUEST).await?;
        let delay = Delay::start(port, ROUND_TRIP)?;
        let consumer = launch(subject, &env, &delay).await?;
        consumer.wait_status("ready").await?;
        let mut traffic = Traffic::connect(env.queue.url(), vec![env.queue.clone()]).await?;
        // The first messages open connections and prepare statements.
        traffic.burst(AGGREGATES, 6 * WORKERS).await?;
        traffic.drain(&env).await?;
        let serial_rate = measure_rate(&env, &mut traffic, 1).await?;
        let parallel_rate = measure_rate(&env, &mut traffic, AGGREGATES).await?;
        let (latest, truthful_at) = (Sample::default(), Instant::now());
        let run = Self {
            consumer,
            env,
            traffic,
            delay,
            had_network_fault: false,
            neighbour,
            _pooler: pooler,
            subject,
            name,
            serial_rate,
            parallel_rate,
            level: 0,
            latest,
            truthful_at,
            allowed_sessions: sessions_of_process(subject) + 1,
            crowded_samples: 0,
        };
        run.report(&format!(
            "handles {serial_rate:.1} messages per second of one aggregate, and {parallel_rate:.1} of many"
        ));
        Ok(run)
    }

    pub(super) fn report(&self, text: &str) {
        eprintln!("{}: {text}", self.name);
    }

    pub(super) async fn flow(&mut self, aggregates: u32) -> Result<()> {
        let rate = if aggregates == 1 { self.serial_rate } else { self.parallel_rate };
        self.traffic.flow(aggregates, LOAD * rate).await
    }

    /// Spreads the traffic over this many aggregates, and notes the level of the backlog.
    pub(super) async fn settle(&mut self, aggregates: u32) -> Result<()> {
        self.flow(aggregates).await?;
        self.level = 0;
        for _ in 0..STEADY_SAMPLES {
            let sample = self.sample().await?;
            self.level = self.level.max(sample.backlog);
        }
        Ok(())
    }

    /// Waits for the next sample. Fails if the consumer hangs and says that it is ready.
    pub(super) async fn sample(&mut self) -> Result<Sample> {
        sleep(SAMPLE_INTERVAL).await;
        ensure!(!self.consumer.has_crashed()?, "the consumer has ended");
        let counts = "select count(*)::oid,
                (select count(*)::oid from postrider.inbox_deferred where message_id not like 'slow%')
            from handled where type = 'placed'";
        let rows = self.env.admin.query_typed(counts, &[]).await?;
        let (handled, deferred) = (rows[0].get(0), rows[0].get(1));
        let backlog = self.traffic.sent().saturating_sub(handled);
        let is_ready = self.consumer.lines("status ").pop().is_some_and(|line| line == "status ready");
        if handled > self.latest.handled || backlog == 0 || !is_ready {
            self.truthful_at = Instant::now();
        }
        self.latest = Sample { handled, backlog, deferred, is_ready };
        let stall = self.truthful_at.elapsed();
        ensure!(
            stall < LONGEST_READY_STALL,
            "ready, but nothing was handled for {stall:.0?}: {:?}",
            self.latest
        );
        self.check_sessions().await?;
        Ok(self.latest)
    }

    /// One sample proves nothing, because the session of a closed connection can outlive it for a moment.
    async fn check_sessions(&mut self) -> Result<()> {
        let (sessions, allowed) = (self.env.sessions().await?, self.allowed_sessions);
        self.crowded_samples = if sessions > allowed { self.crowded_samples + 1 } else { 0 };
        ensure!(self.crowded_samples < 2 * STEADY_SAMPLES, "{sessions} sessions instead of {allowed}");
        Ok(())
    }

    /// Allows for a fault that leaves the consumer's present sessions open on the server.
    pub(super) fn allow_lingering_sessions(&mut self) {
        self.allowed_sessions += sessions_of_process(self.subject);
    }

    /// Waits until the consumer is ready, defers none of the traffic, and keeps the backlog at its earlier level.
    pub(super) async fn catch_up(&mut self) -> Result<()> {
        // The samples can have missed the moment at which every worker had a message.
        let level = self.level + WORKERS;
        // One message that hangs hardly shows in the backlog, so all that can have met the fault are checked by id.
        for _ in 0..STEADY_SAMPLES {
            self.sample().await?;
        }
        let all_handled = self.traffic.all_handled_query().await;
        let wait = async {
            let (mut samples, mut steady) = (0, 0);
            while steady < STEADY_SAMPLES || self.env.text(&all_handled).await? != "true" {
                let sample = self.sample().await?;
                let is_normal = sample.is_ready && sample.deferred == 0 && sample.backlog <= level;
                steady = if is_normal { steady + 1 } else { 0 };
                samples += 1;
                if samples % 30 == 0 {
                    self.report(&format!("waits for a backlog of {level}: {sample:?}"));
                }
            }
            anyhow::Ok(())
        };
        let result = timeout(LIMIT, wait).await;
        result.with_context(|| format!("return to a backlog of {level}: {:?}", self.latest))??;
        if shares_pool(self.subject) {
            neighbour::check_printed(&self.env, &self.consumer, self.had_network_fault).await?;
        }
        expect_order(&self.env).await
    }

    /// Kills the consumer, and waits until its successor is ready.
    pub(super) async fn kill(&mut self) -> Result<()> {
        // The successor is only starting when the assignment drops the first process.
        self.consumer = launch(self.subject, &self.env, &self.delay).await?;
        self.consumer.wait_status("ready").await?;
        self.truthful_at = Instant::now();
        Ok(())
    }

    /// Checks every effect, and that no connection that a fault has left behind keeps the consumer from stopping.
    pub(super) async fn finish(mut self) -> Result<()> {
        self.traffic.drain(&self.env).await?;
        self.report("stops");
        self.consumer.stop().await?;
        self.neighbour.finish(&self.env).await?;
        eprintln!("{}: passed", self.name);
        Ok(())
    }
}

/// Whether the driver has a neighbour in its pool.
fn shares_pool(subject: Subject) -> bool {
    matches!(subject.mode.variant, Variant::Adapter(adapter) if adapter.has_pool())
}

/// The manual allows two connections for each worker. The question about a late commit can add one.
fn sessions_of_process(subject: Subject) -> u32 {
    2 * WORKERS + 1 + u32::from(shares_pool(subject))
}

async fn launch(subject: Subject, env: &TestEnv, delay: &Delay) -> Result<Consumer> {
    let limits = (Some(SHORT_TIMEOUT), Some(HANDLER_TIMEOUT));
    subject.start_at(env, delay.port(), |it| (it.statement_timeout, it.handler_timeout) = limits).await
}

/// Returns the messages per second with which the consumer handles a backlog.
async fn measure_rate(env: &TestEnv, traffic: &mut Traffic, aggregates: u32) -> Result<f64> {
    let workers = aggregates.min(WORKERS);
    let before = env.number("select max(position) from handled").await?;
    // Towards the end of a backlog some workers are idle, so its last messages are not measured.
    let measured = 13 * workers;
    traffic.burst(aggregates, measured + 10 * (workers - 1)).await?;
    traffic.drain(env).await?;
    let rate = format!("(count(*) - {workers}) / extract(epoch from max(at) - min(at))");
    Ok(env
        .text(&format!("select {rate} from handled where position - {before} between 1 and {measured}"))
        .await?
        .parse()?)
}
