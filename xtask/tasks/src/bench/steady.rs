//! Measures latency at a constant rate well below capacity, for the relay and for the bare publisher.

pub(super) mod writer;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;
use testenv::consumer::{Consumer, Delivery, Queue, QueueKind};
use testenv::relay::{Program, Relay};
use tokio::time::sleep;

use super::backlog::{Case, OUTBOX};
use super::child::Child;
use super::env::{BenchEnv, EXCHANGE, QUEUE};
use super::pace::{Steady, WARM_UP};
use super::quantile::Latency;
use writer::{Writer, Written};

const DATABASE: &str = "steady";
const LIMIT: Duration = Duration::from_secs(60);
/// The backlog of the busy aggregate must leave room in the relay's buffer.
const BUSY_EVENTS_MAX: u32 = 12_000;

/// The results of one run.
pub(super) struct Run {
    /// The bare publisher, from publish to confirm, with nothing else on the machine.
    pub(super) alone: Latency,
    /// The bare publisher while a writer commits at the same rate, as it does when the relay is measured.
    pub(super) with_writer: Latency,
    /// The relay.
    pub(super) relay: Relayed,
    /// The relay while it also works through the backlog of one busy aggregate.
    pub(super) beside_busy: Option<Relayed>,
}

/// The relay's latencies.
pub(super) struct Relayed {
    /// From commit to confirm, interpolated from the relay's histogram.
    pub(super) delivery: Latency,
    /// From publish to confirm, interpolated from the relay's histogram.
    pub(super) publish: Latency,
    /// From the insert's response to the consumer. This is a lower bound for the latency from commit.
    pub(super) answered: Latency,
    /// From sending the insert to the consumer. This is an upper bound for the latency from commit.
    pub(super) sent: Latency,
}

/// What [`Steady::observe`] has seen.
pub(super) struct Observed<T> {
    /// The samples after the warm-up and at the end.
    pub(super) before: T,
    pub(super) after: T,
    /// See [`Relayed::answered`].
    pub(super) answered: Latency,
    /// See [`Relayed::sent`].
    pub(super) sent: Latency,
}

impl Steady {
    /// Takes each measurement `runs` times. With `skew`, also measures beside a busy aggregate.
    pub(super) async fn measure(self, env: &BenchEnv, runs: u32, skew: bool) -> Result<Vec<Run>> {
        let sql = env.database(DATABASE).await?;
        let url = env.pair.postgres.admin_url(DATABASE);
        // Create the tables. The bare publisher's rows are written before the measured slots exist.
        env.relay(DATABASE, DATABASE).await?;
        Case::new(self.events()).write(&sql, OUTBOX).await?;
        let mut all = Vec::new();
        for run in 1..=runs {
            let alone = self.publisher(env, None).await.context("measure the bare publisher")?;
            let with_writer = self.publisher(env, Some(&url)).await;
            let with_writer = with_writer.context("measure the bare publisher with a writer")?;
            let program = env.relay(DATABASE, &format!("{DATABASE}{run}")).await?;
            let relay = self.relay(env, &program, &url, 0).await.context("measure the relay")?;
            let busy_events = ((self.seconds + 1) * 1000 / env.rtt_ms().max(1)).min(BUSY_EVENTS_MAX);
            let beside_busy =
                if skew { Some(self.relay(env, &program, &url, busy_events).await?) } else { None };
            all.push(Run { alone, with_writer, relay, beside_busy });
            eprintln!("run {run} of {runs}: done");
        }
        env.remove(DATABASE).await?;
        Ok(all)
    }

    async fn publisher(self, env: &BenchEnv, writer: Option<&str>) -> Result<Latency> {
        let (queue, consumer) = start_consuming(env).await?;
        let options = [format!("--rate={}", self.rate), format!("--seconds={}", self.seconds)];
        let mut child = Child::publisher(env, DATABASE, &options).await?;
        let writer = writer.map(|url| Writer::start(url, "postrider.outbox", self.rate));
        child.go().await?;
        let latency = Latency::from_line(&child.done().await?)?;
        child.end().await?;
        if let Some(writer) = writer {
            self.kept_up(&writer.stop(self.least()).await?)?;
        }
        finish_consuming(queue, consumer, self.events() as usize).await?;
        Ok(latency)
    }

    /// Measures the relay after committing `busy_events` events of one further aggregate.
    pub(super) async fn relay(
        self,
        env: &BenchEnv,
        program: &Program,
        url: &str,
        busy_events: u32,
    ) -> Result<Relayed> {
        let consuming = start_consuming(env).await?;
        let mut relay = program.run()?;
        relay.wait_ready(LIMIT).await?;
        let busy = format!(
            "insert into {OUTBOX}
               from generate_series(1, {busy_events}) n, (values ('busy', json '0')) event (aggregate, payload)"
        );
        Sql::connect(url).await?.batch_execute(&busy).await.context("write the busy aggregate")?;
        let scrape = async || Scrape::of(&relay).await;
        let Observed { before, after, answered, sent } =
            self.observe(consuming, url, "postrider.outbox", busy_events, scrape).await?;
        let exit = relay.terminate(LIMIT).await?;
        ensure!(exit.success(), "end the relay: {exit}; its log:\n{}", relay.log_text());
        Ok(Relayed {
            delivery: after.latency_since(&before, "postrider_delivery_seconds")?,
            publish: after.latency_since(&before, "postrider_publish_seconds")?,
            answered,
            sent,
        })
    }

    /// Writes events to `table`, and waits until the consumer has them and `other_events` more.
    pub(super) async fn observe<T>(
        self,
        (queue, consumer): (Queue, Consumer),
        url: &str,
        table: &'static str,
        other_events: u32,
        sample: impl AsyncFn() -> Result<T>,
    ) -> Result<Observed<T>> {
        let began = Instant::now();
        let writer = Writer::start(url, table, self.rate);
        sleep(WARM_UP).await;
        let before = sample().await?;
        sleep(Duration::from_secs(self.seconds.into())).await;
        let after = sample().await?;
        let written = writer.stop(self.least()).await?;
        self.kept_up(&written)?;
        let arrived = finish_consuming(queue, consumer, written.len() + other_events as usize).await?;

        let arrived: HashMap<&str, Instant> =
            arrived.iter().map(|delivery| (delivery.message_id(), delivery.arrived)).collect();
        let warm = written.iter().filter(|written| written.sent.duration_since(began) >= WARM_UP);
        let from = |start: fn(&Written) -> Instant| {
            let took = warm.clone().map(|written| {
                let arrived = arrived.get(&*written.id).context("find an event at the consumer")?;
                Ok(arrived.saturating_duration_since(start(written)))
            });
            Latency::of(took.collect::<Result<_>>()?)
        };
        Ok(Observed {
            before,
            after,
            answered: from(|written| written.answered)?,
            sent: from(|written| written.sent)?,
        })
    }

    /// The number of events that must be written before the writer may stop.
    fn least(self) -> u32 {
        if self.allow_overrun { self.events() } else { 0 }
    }

    /// Checks that the writer reached at least 95% of the requested rate.
    fn kept_up(self, written: &[Written]) -> Result<()> {
        let (events, expected) = (written.len(), self.events() as usize);
        ensure!(
            events * 100 >= expected * 95,
            "keep the rate: only {events} events of {expected} were written"
        );
        Ok(())
    }
}

/// The consumer is as far from the broker as the publisher, so a delivery travels as long as a confirm.
pub(super) async fn start_consuming(env: &BenchEnv) -> Result<(Queue, Consumer)> {
    let queue = Queue::bound(&env.broker_url(), QUEUE, QueueKind::Quorum, EXCHANGE).await?;
    let consumer = Consumer::start(&queue).await?;
    env.wait_idle().await?;
    Ok((queue, consumer))
}

/// Waits for the last event, makes sure that each arrived once, and removes the queue.
async fn finish_consuming(queue: Queue, consumer: Consumer, events: usize) -> Result<Vec<Delivery>> {
    consumer.wait_distinct(events, LIMIT).await?;
    let arrived = consumer.stop().await?;
    ensure!(arrived.len() == events, "validate the run: {} messages of {events} events", arrived.len());
    queue.delete().await?;
    Ok(arrived)
}

/// One scrape of the relay's metrics.
struct Scrape(String);

impl Scrape {
    async fn of(relay: &Relay) -> Result<Self> {
        Ok(Self(relay.get("/metrics").await?.body))
    }

    fn latency_since(&self, earlier: &Self, histogram: &str) -> Result<Latency> {
        let (now, then) = (self.buckets(histogram)?, earlier.buckets(histogram)?);
        let since = now.iter().zip(then).map(|(&(bound, count), (_, before))| (bound, count - before));
        Latency::of_buckets(&since.collect::<Vec<_>>()).with_context(|| format!("read {histogram}"))
    }

    /// The upper bound and cumulative count of each bucket.
    fn buckets(&self, histogram: &str) -> Result<Vec<(f64, f64)>> {
        let start = format!("{histogram}_bucket{{");
        let lines = self.0.lines().filter_map(|line| line.strip_prefix(&start));
        lines
            .map(|line| {
                let (labels, count) = line.rsplit_once(' ')?;
                let (_, bound) = labels.split_once("le=\"")?;
                Some((bound.split_once('"')?.0.parse().ok()?, count.parse().ok()?))
            })
            .collect::<Option<_>>()
            .with_context(|| format!("read the buckets of {histogram}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_uses_the_difference_between_scrapes() {
        let page = |first, second| {
            Scrape(format!(
                "x_bucket{{slot=\"s\",le=\"0.001\"}} {first}\nx_bucket{{slot=\"s\",le=\"+Inf\"}} {second}\nx_sum 1\n"
            ))
        };
        assert_eq!(page(1, 2).buckets("x").unwrap(), [(0.001, 1.0), (f64::INFINITY, 2.0)]);
        let latency = page(110, 110).latency_since(&page(10, 10), "x").unwrap();
        assert!((latency.p50 - 0.5).abs() < 1e-9, "{latency:?}");
    }
}
