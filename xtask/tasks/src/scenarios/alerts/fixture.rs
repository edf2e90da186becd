//! The alert scenario's servers, relays, writer and Prometheus.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use testenv::relay::Relay;
use testenv::writer::{Load, Writer};
use testenv::{Link, Pair, PostgresOptions, Prometheus, Protocol, RabbitMqOptions, TestEnv};

use super::RULES;
use super::consumer::Watched;

/// The timeout for each step.
pub(super) const LIMIT: Duration = Duration::from_secs(60);
/// The scrape targets are two relays, the consumer and the exporter.
const TARGETS: usize = 4;

pub(super) struct Fixture {
    pub(super) env: TestEnv,
    pub(super) prometheus: Prometheus,
    /// Each relay with its scrape target index. The active relay comes first.
    pub(super) relays: Vec<(usize, Relay)>,
    pub(super) consumer: Option<Watched>,
    pub(super) example: PathBuf,
    pub(super) root: PathBuf,
    writer: Option<Writer>,
    /// The relays' way to PostgreSQL.
    pub(super) link: Link,
    // Dropped last, after the clients of these servers.
    pub(super) pair: Pair,
}

impl Fixture {
    pub(super) async fn new(root: &Path, binary: &Path, example: &Path) -> Result<Self> {
        // A checkpoint would invalidate the slot before the warning alerts can fire.
        let settings = [("checkpoint_timeout", "1h"), ("max_wal_size", "4GB")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        let options = PostgresOptions { fsync: false, settings, ..PostgresOptions::default() };
        let pair = Pair::start(options, RabbitMqOptions::default()).await?;
        let mut env = TestEnv::new(pair.scope("alerts").await?, binary).await?;
        let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
        let url = link.through(&env.relay_url());
        for (key, value) in [
            ("postgres.url", url.as_str()),
            ("http.stalled_after_ms", "10000"),
            ("retry.attempts", "2"),
            ("retry.max_ms", "1000"),
            ("quarantine.burst_events", "10"),
        ] {
            env.program = env.program.set(key, value);
        }
        let mut fixture = Self {
            prometheus: Prometheus::start(&root.join(RULES), TARGETS).await?,
            relays: Vec::new(),
            consumer: None,
            example: example.to_owned(),
            root: root.to_owned(),
            writer: None,
            link,
            env,
            pair,
        };
        fixture.start().await?;
        Ok(fixture)
    }

    /// Starts the writer, and replaces both relays with ones that send a canary.
    pub(super) async fn start_load(&mut self) -> Result<()> {
        self.writer = Some(self.env.write(&Load { transactions_per_second: Some(20.0), ..Load::default() }));
        self.env.program = self.env.program.clone().set("canary.every_s", "1");
        self.kill_active_relay().await?;
        self.kill_active_relay().await
    }

    /// Starts relays until one is active and one is on standby.
    pub(super) async fn start(&mut self) -> Result<()> {
        for number in 0..2 {
            if self.relays.iter().any(|(other, _)| *other == number) {
                continue;
            }
            let program = self.env.program.clone().set("http.listen", self.prometheus.target(number));
            let mut relay = program.run()?;
            if self.relays.is_empty() {
                relay.wait_ready(LIMIT).await?;
            } else {
                relay.wait_reason("standby", LIMIT).await?;
            }
            self.relays.push((number, relay));
        }
        Ok(())
    }

    /// Kills the active relay, waits for the takeover and starts a new standby.
    pub(super) async fn kill_active_relay(&mut self) -> Result<()> {
        let (_, mut relay) = self.relays.remove(0);
        relay.kill().await?;
        drop(relay);
        self.active_relay()?.wait_ready(LIMIT).await?;
        self.start().await
    }

    /// Kills the standby first, so that it cannot take over.
    pub(super) async fn kill_relays(&mut self) -> Result<()> {
        while let Some((_, mut relay)) = self.relays.pop() {
            relay.kill().await?;
        }
        Ok(())
    }

    pub(super) fn active_relay(&mut self) -> Result<&mut Relay> {
        Ok(&mut self.relays.first_mut().context("find a relay")?.1)
    }

    /// The logs of the running relays.
    pub(super) fn logs(&self) -> String {
        let logs = self.relays.iter().map(|(number, relay)| format!("relay {number}:\n{}", relay.log_text()));
        logs.collect::<Vec<_>>().join("\n")
    }
}
