//! `--against poller`: compares the relay with a [home-made poller](super::poller).
//!
//! Each measurement has a new database, so that the relay does not decode the WAL that a poller has written. The order of
//! the contenders is reversed in every second run, which cancels out drift in the machine's speed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::{Sql, eventually};
use xtask::cli::PollerKind;

use super::backlog::{Case, POLLER_OUTBOX};
use super::child::Child;
use super::depth::Depth;
use super::env::BenchEnv;
use super::pace::Steady;
use super::session_cpu::SessionCpu;
use super::steady::{Observed, start_consuming};
use super::throughput::{Drain, KILLS, Reading};
use super::{poller, table};

const DATABASE: &str = "contest";
const LIMIT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy)]
enum Contender {
    Relay,
    Poller(PollerKind),
}

const RELAY: (&str, Contender) = ("Postrider", Contender::Relay);
const ORDERED: (&str, Contender) = ("poller", Contender::Poller(PollerKind::Ordered));
const NOTIFIED: (&str, Contender) = ("poller with NOTIFY", Contender::Poller(PollerKind::Notified));
const UNORDERED: (&str, Contender) = ("unordered workers", Contender::Poller(PollerKind::Unordered));

/// Takes each measurement whose title is selected `runs` times, and prints the results.
pub(super) async fn compare(
    env: &BenchEnv,
    events: u32,
    steady: Steady,
    runs: u32,
    selects: impl Fn(&str) -> bool,
) -> Result<()> {
    let backlog = |aggregates| Case { aggregates, ..Case::new(events) }.shortened(env.rtt_ms());
    for (case, contenders) in
        [(backlog(10_000), &[RELAY, ORDERED, UNORDERED][..]), (backlog(10), &[RELAY, ORDERED])]
    {
        let title = format!("backlog, {case}");
        if selects(&title) {
            let results =
                Results::measure(&title, contenders, runs, async |it| drain(env, it, &case).await).await?;
            results.print_with_ratios("events/s", 0, |run| run.events_per_s);
            results.print("own CPU µs/event", 1, |run| run.own_us);
            results.print("database CPU µs/event", 1, |run| run.walsender_us);
            results.print("broker CPU µs/event", 1, |run| run.broker_us);
            results.print("busy cores", 2, Reading::busy_cores);
        }
    }
    let title = format!("steady, {} events/s for {} s", steady.rate, steady.seconds);
    if selects(&title) {
        let contenders = [RELAY, ORDERED, NOTIFIED];
        let results =
            Results::measure(&title, &contenders, runs, async |it| keep_up(env, it, steady).await).await?;
        let per_event = |time: Duration| time.as_secs_f64() * 1e6 / f64::from(steady.rate * steady.seconds);
        results.print_with_ratios("database CPU µs/event", 0, |run| per_event(run.after.since(&run.before)));
        results.print("of which walsender", 0, |run| per_event(run.after.walsenders().since(&run.before)));
        results.print("latency p50 ms", 2, |run| run.answered.p50);
        results.print("latency p99 ms", 2, |run| run.answered.p99);
    }
    let case = backlog(100);
    let title = format!("kills, {case}");
    if selects(&title) {
        let results =
            Results::measure(&title, &[RELAY, ORDERED], runs, async |it| kills(env, it, &case).await).await?;
        results.print("duplicates per kill", 0, |duplicates| *duplicates);
    }
    Ok(())
}

/// Measures a drain. For a poller, [`Reading::walsender_us`] is the time of its sessions.
async fn drain(env: &BenchEnv, contender: Contender, case: &Case) -> Result<Reading> {
    let reading = match contender {
        Contender::Relay => Drain::write(env, DATABASE, case, [DATABASE]).await?.relay(DATABASE).await?.0,
        Contender::Poller(kind) => {
            write_backlog(env, case).await?;
            let queue = env.queue(case.queue).await?;
            let depth = Depth::open(queue.url(), queue.name()).await?;
            let mut poller = Child::poller(env, DATABASE, kind).await?;
            env.wait_idle().await?;
            let (broker, own) = (env.broker_cpu()?, poller.usage()?.cpu);
            let monitor = env.pair.postgres.connect("postgres").await?;
            let sessions = SessionCpu::read(&monitor, DATABASE).await?;
            poller.go().await?;
            let reading = Reading {
                events_per_s: depth.fill(case.events).await?,
                own_us: case.us_per_event(poller.usage()?.cpu.saturating_sub(own)),
                broker_us: case.us_per_event(env.broker_cpu()?.saturating_sub(broker)),
                walsender_us: case.us_per_event(SessionCpu::read(&monitor, DATABASE).await?.since(&sessions)),
                ..Reading::default()
            };
            poller.end().await?;
            queue.delete().await?;
            reading
        }
    };
    env.remove(DATABASE).await?;
    Ok(reading)
}

/// Measures the latency and the database's CPU time at a constant rate.
async fn keep_up(env: &BenchEnv, contender: Contender, steady: Steady) -> Result<Observed<SessionCpu>> {
    let sql = env.database(DATABASE).await?;
    let url = env.pair.postgres.admin_url(DATABASE);
    let monitor = env.pair.postgres.connect("postgres").await?;
    let sample = async || SessionCpu::read(&monitor, DATABASE).await;
    let consuming = start_consuming(env).await?;
    let observed = match contender {
        Contender::Relay => {
            let mut relay = env.relay(DATABASE, DATABASE).await?.run()?;
            relay.wait_ready(LIMIT).await?;
            let observed = steady.observe(consuming, &url, "postrider.outbox", 0, sample).await?;
            let exit = relay.terminate(LIMIT).await?;
            ensure!(exit.success(), "end the relay: {exit}; its log:\n{}", relay.log_text());
            observed
        }
        Contender::Poller(kind) => {
            sql.batch_execute(poller::TABLE).await.context("create the poller's table")?;
            if kind == PollerKind::Notified {
                sql.batch_execute(poller::TRIGGER).await.context("create the poller's trigger")?;
            }
            let mut poller = Child::poller(env, DATABASE, kind).await?;
            poller.go().await?;
            let observed = steady.observe(consuming, &url, "public.outbox", 0, sample).await?;
            poller.end().await?;
            observed
        }
    };
    env.remove(DATABASE).await?;
    Ok(observed)
}

/// Kills the contender repeatedly while it drains a backlog, and returns the duplicates per kill.
async fn kills(env: &BenchEnv, contender: Contender, case: &Case) -> Result<f64> {
    let duplicates = match contender {
        Contender::Relay => Drain::write(env, DATABASE, case, [DATABASE]).await?.kills(DATABASE).await?,
        Contender::Poller(kind) => {
            let sql = write_backlog(env, case).await?;
            let queue = env.queue(case.queue).await?;
            let depth = Depth::open(queue.url(), queue.name()).await?;
            for kill in 1..=KILLS {
                let mut poller = Child::poller(env, DATABASE, kind).await?;
                poller.go().await?;
                depth.reach(case.events / (KILLS + 1) * kill).await?;
                poller.kill().await?;
            }
            let mut poller = Child::poller(env, DATABASE, kind).await?;
            poller.go().await?;
            eventually("the poller to empty its table", LIMIT, async || {
                Ok(sql
                    .query("select from public.outbox order by id desc limit 1", &[])
                    .await?
                    .is_empty()
                    .then_some(()))
            })
            .await?;
            poller.end().await?;
            let duplicates = depth.duplicates(case.events).await?;
            queue.delete().await?;
            f64::from(duplicates) / f64::from(KILLS)
        }
    };
    env.remove(DATABASE).await?;
    Ok(duplicates)
}

/// Creates the poller's database with a backlog. The size of the transactions does not matter to a poller.
async fn write_backlog(env: &BenchEnv, case: &Case) -> Result<Sql> {
    let sql = env.database(DATABASE).await?;
    sql.batch_execute(poller::TABLE).await.context("create the poller's table")?;
    Case { rows: case.events, ..*case }.write(&sql, POLLER_OUTBOX).await?;
    Ok(sql)
}

/// The name of each contender with its result in each run. The relay is the first.
struct Results<T>(Vec<(&'static str, Vec<T>)>);

impl<T> Results<T> {
    async fn measure(
        title: &str,
        contenders: &[(&'static str, Contender)],
        runs: u32,
        measure: impl AsyncFn(Contender) -> Result<T>,
    ) -> Result<Self> {
        println!("\n{title}");
        let mut results: Vec<_> = contenders.iter().map(|(name, _)| (*name, Vec::new())).collect();
        let mut order: Vec<_> = contenders.iter().enumerate().collect();
        for run in 1..=runs {
            for &(at, &(name, contender)) in &order {
                results[at].1.push(measure(contender).await.with_context(|| format!("measure {name}"))?);
            }
            order.reverse();
            eprintln!("run {run} of {runs}: done");
        }
        table::heading(runs as usize);
        Ok(Self(results))
    }

    fn print(&self, what: &str, decimals: usize, figure: impl Fn(&T) -> f64) {
        for (name, runs) in &self.0 {
            table::line(
                &format!("{what:<24}{name}"),
                decimals,
                &runs.iter().map(&figure).collect::<Vec<_>>(),
            );
        }
    }

    /// Also prints the relay's figure divided by that of each poller in the same run.
    fn print_with_ratios(&self, what: &str, decimals: usize, figure: impl Fn(&T) -> f64) {
        self.print(what, decimals, &figure);
        let (relay, relay_runs) = &self.0[0];
        for (name, runs) in &self.0[1..] {
            let ratios = relay_runs.iter().zip(runs).map(|(ours, theirs)| figure(ours) / figure(theirs));
            table::line(&format!("      {relay} / {name}"), 2, &ratios.collect::<Vec<_>>());
        }
    }
}
