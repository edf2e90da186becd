//! `--idle`: measures what one relay and a pair cost the database server while no events are written.
//!
//! Each case has its own server, so that all its processes can be counted and the cases can run at the same time.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use testenv::relay::Relay;
use testenv::{LIMIT, Postgres, PostgresOptions, Source};
use tokio::time::sleep;

use super::env::BenchEnv;
use super::{server_cpu, table};

const DATABASE: &str = "idle";
/// A relay's first checks and maintenance passes are over after this time.
const SETTLE: Duration = Duration::from_secs(5);

/// A server with its relays.
struct Case {
    name: String,
    _relays: Vec<Relay>,
    server: Postgres,
}

struct Cost {
    percent_of_core: f64,
    logins_per_minute: f64,
}

pub(super) async fn measure(env: &BenchEnv, seconds: u32, runs: u32) -> Result<()> {
    let cases = [Source::Wal, Source::Polling]
        .into_iter()
        .flat_map(|source| [false, true].map(|has_standby| Box::pin(Case::start(env, source, has_standby))));
    let cases = try_join_all(cases).await?;
    sleep(SETTLE).await;
    let (period, mut results) = (Duration::from_secs(seconds.into()), Vec::new());
    for _ in 0..runs {
        results.push(try_join_all(cases.iter().map(|case| case.observe(period))).await?);
    }
    table::heading(runs as usize);
    let lines = |name: &str, decimals, figure: fn(&Cost) -> f64| {
        for (index, case) in cases.iter().enumerate() {
            let figures: Vec<_> = results.iter().map(|run| figure(&run[index])).collect();
            table::line(&format!("{name:<26}{}", case.name), decimals, &figures);
        }
    };
    lines("server CPU, % of a core", 1, |cost| cost.percent_of_core);
    lines("logins per minute", 0, |cost| cost.logins_per_minute);
    Ok(())
}

impl Case {
    async fn start(env: &BenchEnv, source: Source, has_standby: bool) -> Result<Self> {
        let settings = vec![("log_connections".to_owned(), "on".to_owned())];
        let server =
            Postgres::start(PostgresOptions { settings, ..PostgresOptions::for_source(source) }).await?;
        server.create_database(DATABASE).await?;
        let program = env.program(DATABASE, DATABASE).set("postgres.url", server.admin_url(DATABASE));
        program.expect(source.init_arguments()).await?;
        let mut relays = vec![program.run()?];
        relays[0].wait_ready(LIMIT).await?;
        if has_standby {
            relays.push(program.run()?);
            relays[1].wait_reason("standby", LIMIT).await?;
        }
        let name = format!("{source}, {}", if has_standby { "a pair" } else { "one relay" });
        Ok(Self { name, _relays: relays, server })
    }

    async fn observe(&self, period: Duration) -> Result<Cost> {
        let postmaster = self.server.pid().context("find the postmaster")?;
        let logins = || u32::try_from(self.server.log().matches("connection authorized").count());
        let (cpu_before, logins_before, started) = (server_cpu::read(postmaster)?, logins()?, Instant::now());
        sleep(period).await;
        let cpu = server_cpu::read(postmaster)?.saturating_sub(cpu_before);
        let seconds = started.elapsed().as_secs_f64();
        Ok(Cost {
            percent_of_core: cpu.as_secs_f64() * 100.0 / seconds,
            logins_per_minute: f64::from(logins()? - logins_before) * 60.0 / seconds,
        })
    }
}
