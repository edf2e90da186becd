//! Throughput measurements. The same backlog is drained by the bare publisher, the relay and
//! `pg_recvlogical`, and by a relay that is killed repeatedly or has no bound queue.

use std::fmt;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;
use testenv::consumer::{Delivery, Queue};
use testenv::relay::{Program, Relay, Usage};
use tokio::process::Command;
use tokio::time::sleep;
use tokio_postgres::types::PgLsn;

use super::backlog::{Case, OUTBOX};
use super::child::Child;
use super::depth::Depth;
use super::env::BenchEnv;
use super::quantile::median;
use super::traces::{Collector, TRACED_OUTBOX, exported};

const LIMIT: Duration = Duration::from_secs(60);
/// The number of kills, spread evenly over the backlog.
pub(super) const KILLS: u32 = 3;
/// The interval for sampling the walsender's CPU time.
const PAUSE: Duration = Duration::from_millis(5);
const PLUGIN: [(&str, &str); 3] =
    [("proto_version", "1"), ("publication_names", "postrider"), ("messages", "true")];

/// The results of one run of a case.
pub(super) struct Run {
    /// The bare publisher.
    pub(super) publisher: Reading,
    /// The relay.
    pub(super) relay: Reading,
    /// The mean number of events per round trip that the order of this backlog allows, if it is ordered.
    pub(super) order_limit: Option<f64>,
    /// Present only for the first case.
    pub(super) extras: Option<Extras>,
}

/// Measurements that vary little between cases.
pub(super) struct Extras {
    /// `pg_recvlogical`.
    pub(super) recvlogical: Reading,
    /// The mean number of duplicates after killing the relay at full throughput.
    pub(super) duplicates_per_kill: f64,
    /// The relay with no bound queue. Every message is returned and accepted as unrouted.
    pub(super) unrouted: Reading,
}

impl Run {
    /// The relay's throughput relative to the bare publisher's.
    pub(super) fn ratio(&self) -> f64 {
        self.relay.events_per_s / self.publisher.events_per_s
    }
}

/// One measurement. CPU times are in microseconds per event, and 0 where they do not apply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading {
    pub(super) events_per_s: f64,
    pub(super) own_us: f64,
    pub(super) walsender_us: f64,
    pub(super) broker_us: f64,
    pub(super) peak_rss_mib: f64,
    /// The mean time from publishing an event to its confirm. Only the relay reports it.
    pub(super) confirm_ms: f64,
}

impl Reading {
    /// The number of cores that the publishing process, the walsender and the broker kept busy together.
    pub(super) fn busy_cores(&self) -> f64 {
        self.events_per_s * (self.own_us + self.walsender_us + self.broker_us) / 1e6
    }

    /// The mean number of unconfirmed events, by Little's law.
    pub(super) fn unconfirmed(&self) -> f64 {
        self.events_per_s * self.confirm_ms / 1e3
    }
}

/// The state shared by the measurements of a case.
pub(super) struct Drain<'a> {
    env: &'a BenchEnv,
    database: &'a str,
    sql: Sql,
    case: &'a Case,
    /// The end of the WAL after the backlog was written.
    end: PgLsn,
}

/// Measures the bare publisher and the relay `runs` times, alternating so that noise affects both. With
/// `extras`, also takes the [`Extras`] measurements.
pub(super) async fn drain(
    env: &BenchEnv,
    database: &str,
    case: &Case,
    runs: u32,
    extras: bool,
) -> Result<Vec<Run>> {
    let slot = |name: &str, run: u32| format!("{database}_{name}{run}");
    let names: &[_] = if extras { &["relay", "killed", "unrouted", "recv"] } else { &["relay"] };
    let slots = (1..=runs).flat_map(|run| names.iter().map(move |name| slot(name, run)));
    let drain = Drain::write(env, database, case, slots).await?;
    let order_limit = case.order_limit(&drain.sql).await?;
    let mut all = Vec::new();
    for run in 1..=runs {
        let note =
            |name: &str, reading: &dyn fmt::Display| eprintln!("run {run} of {runs}: {name} {reading}");
        let slot = |name: &str| slot(name, run);
        // Swap the order in each run to cancel out drift in the machine's speed.
        let ((publisher, sent), (relay, relayed)) = if run % 2 == 1 {
            let publisher = drain.publisher().await?;
            (publisher, drain.relay(&slot("relay")).await?)
        } else {
            let relay = drain.relay(&slot("relay")).await?;
            (drain.publisher().await?, relay)
        };
        ensure_same_shape(&sent, &relayed)?;
        note("bare publisher:", &publisher);
        note("relay:", &relay);
        let extras = if extras {
            let recvlogical = drain.recvlogical(&slot("recv")).await.context("measure pg_recvlogical")?;
            note("pg_recvlogical:", &recvlogical);
            let duplicates_per_kill = drain.kills(&slot("killed")).await.context("measure kills")?;
            note("duplicates per kill:", &duplicates_per_kill.round());
            let unrouted = drain.unrouted(&slot("unrouted")).await.context("measure without a queue")?;
            note("relay without a queue:", &unrouted);
            Some(Extras { recvlogical, duplicates_per_kill, unrouted })
        } else {
            None
        };
        all.push(Run { publisher, relay, order_limit, extras });
    }
    env.remove(database).await?;
    Ok(all)
}

/// Drains a backlog of sampled events with and without exporting spans, and prints the medians.
pub(super) async fn compare_traces(env: &BenchEnv, case: &Case, runs: u32) -> Result<()> {
    let database = "traces";
    let sql = env.database(database).await?;
    // Swap the order in each run to cancel out drift in the machine's speed.
    let order = (1..=runs).flat_map(|run| [(run, run % 2 == 0), (run, run % 2 == 1)]);
    let order: Vec<_> = order.map(|(run, is_on)| (format!("traces_{run}_{is_on}"), is_on)).collect();
    for (slot, _) in &order {
        env.relay(database, slot).await?;
    }
    let (end, _) = case.write(&sql, TRACED_OUTBOX).await?;
    let (drain, collector) = (Drain { env, database, sql, case, end }, Collector::start().await?);
    let mut readings = [Vec::new(), Vec::new()];
    for (slot, is_on) in order {
        let program = if is_on { collector.configure(drain.program(&slot)) } else { drain.program(&slot) };
        let (queue, depth) = drain.empty_queue().await?;
        let arrived = async |relay: &Relay| {
            let events_per_s = depth.fill(case.events).await?;
            if is_on {
                eprintln!(
                    "{slot}: {} of {} spans exported",
                    exported(relay, case.events).await?,
                    case.events
                );
            }
            Ok(events_per_s)
        };
        let reading = drain.relayed(&slot, &program, arrived).await?;
        drain.close(queue, depth).await?;
        eprintln!("{slot}: {reading}");
        readings[usize::from(is_on)].push(reading);
    }
    println!("\n{case}; medians of {runs} runs");
    for (name, readings) in ["without traces", "with traces"].into_iter().zip(readings) {
        let of = |figure: fn(&Reading) -> f64| median(&readings.iter().map(figure).collect::<Vec<_>>());
        let (rate, cpu, rss) = (of(|it| it.events_per_s), of(|it| it.own_us), of(|it| it.peak_rss_mib));
        println!(
            "{name}: {rate:.0} events/s, {cpu:.1} µs of the relay's CPU time per event, peak RSS {rss:.1} MiB"
        );
    }
    env.remove(database).await
}

/// Drains the same backlog with `postgres.streaming` on and off, and prints the ratio of each pair.
pub(super) async fn compare_streaming(env: &BenchEnv, case: &Case, runs: u32) -> Result<()> {
    let slot = |run: u32, is_on: bool| format!("streaming_{run}_{is_on}");
    let slots = (0..runs).flat_map(|run| [slot(run, false), slot(run, true)]);
    let warm_up = "streaming_warm_up";
    let drain = Drain::write(env, "streaming", case, slots.chain([warm_up.to_owned()])).await?;
    // The first drain on new servers is slower than the others, so it is not measured.
    drain.relay(warm_up).await?;
    let mut ratios = Vec::new();
    for run in 0..runs {
        let mut rates = [0.0; 2];
        // Swap the order in each run to cancel out drift in the machine's speed.
        for is_on in [run % 2 == 0, run % 2 == 1] {
            let slot = slot(run, is_on);
            let program = drain.program(&slot).set("postgres.streaming", is_on.to_string());
            let (reading, _) = drain.relay_with(&slot, &program).await?;
            eprintln!("{slot}: {reading}");
            rates[usize::from(is_on)] = reading.events_per_s;
        }
        ratios.push(rates[1] / rates[0]);
    }
    println!("\n{case}\nrate with streaming on / off: {:.2}, the median of {ratios:.2?}", median(&ratios));
    env.remove(drain.database).await
}

impl<'a> Drain<'a> {
    /// Creates a database and writes the backlog. Each measurement needs one of `slots`, which are created first.
    pub(super) async fn write(
        env: &'a BenchEnv,
        database: &'a str,
        case: &'a Case,
        slots: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Self> {
        let sql = env.database(database).await?;
        for slot in slots {
            env.relay(database, slot.as_ref()).await?;
        }
        let (end, _) = case.write(&sql, OUTBOX).await?;
        Ok(Self { env, database, sql, case, end })
    }

    async fn recvlogical(&self, slot: &str) -> Result<Reading> {
        let postgres = &self.env.pair.postgres;
        let mut command = Command::new(postgres.bin().join("pg_recvlogical"));
        command.arg("--dbname").arg(postgres.admin_url(self.database)).args(["--slot", slot, "--start"]);
        command.args(["--no-loop", "--file", "/dev/null", "--endpos", &self.end.to_string()]);
        for (name, value) in PLUGIN {
            command.arg("--option").arg(format!("{name}={value}"));
        }
        let started = Instant::now();
        let mut reader = command.stdin(Stdio::null()).kill_on_drop(true).spawn()?;
        let walsender = self.env.walsender(&self.sql, slot).await?;
        let mut used = Duration::ZERO;
        let exit: ExitStatus = loop {
            // The walsender exits with its client, so keep the last successful sample.
            used = Usage::of(walsender).map_or(used, |usage| usage.cpu.max(used));
            if let Some(exit) = reader.try_wait()? {
                break exit;
            }
            sleep(PAUSE).await;
        };
        let took = started.elapsed();
        ensure!(exit.success(), "read the log: {exit}");
        self.env.acknowledged(&self.sql, slot, self.end).await?;
        Ok(Reading {
            events_per_s: f64::from(self.case.events) / took.as_secs_f64(),
            walsender_us: self.case.us_per_event(used),
            ..Reading::default()
        })
    }

    async fn publisher(&self) -> Result<(Reading, Delivery)> {
        let (queue, depth) = self.empty_queue().await?;
        let mut child =
            Child::publisher(self.env, self.database, &[format!("--out={}", self.case.out())]).await?;
        let (broker, own) = (self.env.broker_cpu()?, child.usage()?.cpu);
        child.go().await?;
        let events_per_s = depth.fill(self.case.events).await?;
        child.done().await?;
        let reading = Reading {
            events_per_s,
            own_us: self.case.us_per_event(child.usage()?.cpu.saturating_sub(own)),
            broker_us: self.case.us_per_event(self.env.broker_cpu()?.saturating_sub(broker)),
            ..Reading::default()
        };
        child.end().await?;
        Ok((reading, self.close(queue, depth).await?))
    }

    pub(super) async fn relay(&self, slot: &str) -> Result<(Reading, Delivery)> {
        self.relay_with(slot, &self.program(slot)).await
    }

    async fn relay_with(&self, slot: &str, program: &Program) -> Result<(Reading, Delivery)> {
        let (queue, depth) = self.empty_queue().await?;
        let filled = async |_: &Relay| depth.fill(self.case.events).await;
        let reading = self.relayed(slot, program, filled).await?;
        Ok((reading, self.close(queue, depth).await?))
    }

    /// With no queue to poll, this measures from the relay's start until the slot is fully acknowledged.
    async fn unrouted(&self, slot: &str) -> Result<Reading> {
        self.env.wait_idle().await?;
        // By default each route would be retried for minutes.
        let program = self.program(slot).set("quarantine.unrouted", "accept").set("retry.attempts", "1");
        let started = Instant::now();
        let acknowledged = async |_: &Relay| {
            self.env.acknowledged(&self.sql, slot, self.end).await?;
            Ok(f64::from(self.case.events) / started.elapsed().as_secs_f64())
        };
        self.relayed(slot, &program, acknowledged).await
    }

    /// Runs the relay until `arrived` returns the throughput, and records resource usage.
    async fn relayed(
        &self,
        slot: &str,
        program: &Program,
        arrived: impl AsyncFnOnce(&Relay) -> Result<f64>,
    ) -> Result<Reading> {
        let broker = self.env.broker_cpu()?;
        let mut relay = program.run()?;
        let events_per_s =
            arrived(&relay).await.with_context(|| format!("the relay's log:\n{}", relay.log_text()))?;
        let walsender = self.env.walsender(&self.sql, slot).await?;
        let (own, walsender) = (relay.usage()?, Usage::of(walsender)?.cpu);
        let broker = self.env.broker_cpu()?.saturating_sub(broker);
        let peak_rss = u32::try_from(own.peak_rss_bytes / 1024).context("measure the relay's memory")?;
        // Wait for the acknowledgement, so that no duplicates can follow.
        self.env.acknowledged(&self.sql, slot, self.end).await?;
        let confirm_ms = mean_confirm_ms(&relay).await?;
        let exit = relay.terminate(LIMIT).await?;
        ensure!(exit.success(), "end the relay: {exit}; its log:\n{}", relay.log_text());
        Ok(Reading {
            events_per_s,
            own_us: self.case.us_per_event(own.cpu),
            walsender_us: self.case.us_per_event(walsender),
            broker_us: self.case.us_per_event(broker),
            peak_rss_mib: f64::from(peak_rss) / 1024.0,
            confirm_ms,
        })
    }

    /// Kills the relay repeatedly at full throughput and returns the duplicates per kill.
    pub(super) async fn kills(&self, slot: &str) -> Result<f64> {
        let program = self.program(slot);
        let (queue, depth) = self.empty_queue().await?;
        for kill in 1..=KILLS {
            let mut relay = program.run()?;
            // The queue length includes duplicates, so later kills come slightly early.
            depth.reach(self.case.events / (KILLS + 1) * kill).await?;
            relay.kill().await?;
        }
        let mut relay = program.run()?;
        self.env.acknowledged(&self.sql, slot, self.end).await?;
        let exit = relay.terminate(LIMIT).await?;
        ensure!(exit.success(), "end the relay: {exit}; its log:\n{}", relay.log_text());
        self.env.wait_idle().await?;
        let duplicates = depth.duplicates(self.case.events).await?;
        queue.delete().await?;
        Ok(f64::from(duplicates) / f64::from(KILLS))
    }

    fn program(&self, slot: &str) -> Program {
        let program = self.env.program(self.database, slot);
        match self.case.per_key {
            Some(per_key) => program.set("rabbitmq.events_per_key", per_key.to_string()),
            None => program.set("outbox.ordered", "false"),
        }
    }

    async fn empty_queue(&self) -> Result<(Queue, Depth)> {
        let queue = self.env.queue(self.case.queue).await?;
        let depth = Depth::open(queue.url(), queue.name()).await?;
        ensure!(depth.count().await? == 0, "find the queue empty");
        self.env.wait_idle().await?;
        Ok((queue, depth))
    }

    /// Checks the message count, deletes the queue and returns its first message.
    async fn close(&self, queue: Queue, depth: Depth) -> Result<Delivery> {
        let (count, events) = (depth.count().await?, self.case.events);
        ensure!(count == events, "validate the run: {count} messages of {events} events");
        let first = queue.take().await?.context("take a message out of a full queue")?;
        queue.delete().await?;
        Ok(first)
    }
}

impl fmt::Display for Reading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { events_per_s, own_us, walsender_us, broker_us, peak_rss_mib, .. } = self;
        write!(
            f,
            "{events_per_s:.0} events/s; CPU µs/event: own {own_us:.1}, walsender {walsender_us:.1}, "
        )?;
        write!(f, "broker {broker_us:.1}; peak RSS {peak_rss_mib:.1} MiB")
    }
}

/// Reads the mean of the relay's own histogram. It is 0 if the relay has delivered nothing.
async fn mean_confirm_ms(relay: &Relay) -> Result<f64> {
    let metrics = relay.metrics().await?;
    let seconds = metrics.sum("postrider_publish_seconds_sum", &[])?;
    Ok(seconds * 1e3 / metrics.sum("postrider_publish_seconds_count", &[])?.max(1.0))
}

/// Checks that both publishers send the same properties, header types and body size.
fn ensure_same_shape(one: &Delivery, other: &Delivery) -> Result<()> {
    let shape = |delivery: &Delivery| {
        let headers: Vec<_> =
            delivery.headers.iter().map(|(name, value)| format!("{name} {}", value.letter())).collect();
        let sent = &delivery.properties;
        let properties = [
            sent.content_type.clone(),
            sent.delivery_mode.map(|mode| mode.to_string()),
            sent.message_type.clone(),
            sent.app_id.clone(),
            sent.message_id.as_ref().map(|id| id.len().to_string()),
            sent.timestamp.map(|seconds| seconds.to_string().len().to_string()),
            sent.correlation_id.clone(),
        ];
        let route = (delivery.exchange.clone(), delivery.routing_key.clone());
        (route, properties, headers, delivery.body.len())
    };
    let (one, other) = (shape(one), shape(other));
    ensure!(one == other, "compare like with like: the bare publisher sends {one:?}, the relay {other:?}");
    Ok(())
}
