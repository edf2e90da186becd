//! Sets up a relay with a write workload, runs a test against it and verifies the deliveries.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use testenv::consumer::{Consumer, Delivery, Queue};
use testenv::oracle::{Fault, Slot, Verdict, judge};
use testenv::relay::{Program, Relay};
use testenv::writer::{Load, Writer};
use testenv::{Link, Protocol, RabbitMq, TestEnv, eventually};

use super::options::Options;
use super::servers::Servers;

pub(crate) use testenv::LIMIT;

/// The default `limits.drain_timeout_ms` of ten seconds, plus a margin for a busy machine.
pub(crate) const EXIT_LIMIT: Duration = Duration::from_secs(30);

/// How many log lines a failure shows per relay and per server.
const LOG_LINES: [usize; 2] = [100, 15];

/// The servers, relays and workload of one fault test.
pub(crate) struct Scenario {
    pub(crate) servers: Servers,
    /// The pool's broker, set aside while the test uses a dedicated one.
    pooled_broker: Option<RabbitMq>,
    pub(crate) env: TestEnv,
    /// The relay's configuration, which connects through the proxies if there are any.
    pub(crate) program: Program,
    /// Every relay that the test has started, oldest first.
    pub(crate) relays: Vec<Relay>,
    pub(crate) writer: Option<Writer>,
    /// A consumer that the test started early. By default the queue is read at the end, so that a broker
    /// failure cannot cause redeliveries.
    pub(crate) consumer: Option<Consumer>,
    /// Messages that the test took from the queue before the consumer started.
    pub(crate) taken: Vec<Delivery>,
    /// Faults that have no fault marker in the queue.
    pub(crate) faults: Vec<Fault>,
    postgres_link: Option<Link>,
    broker_link: Option<Link>,
    load: Load,
}

/// Runs `test` in a new scenario. After a failure, the error includes the logs and the servers are not
/// reused.
pub(crate) async fn run_scenario(
    name: &str,
    options: Options,
    test: impl AsyncFnOnce(&mut Scenario) -> Result<()>,
) -> Result<()> {
    let servers = Servers::take(options.alone).await?;
    let started = Instant::now();
    let mut scenario = Scenario::new(name, &options, servers).await?;
    let result = async {
        test(&mut scenario).await?;
        scenario.clear().await
    };
    if let Err(error) = result.await {
        bail!("{name}: {error:#}\n{}", scenario.logs());
    }
    scenario.into_servers().give_back();
    println!("{name}: {:.1?} in all", started.elapsed());
    Ok(())
}

/// Injects a fault under load and verifies the deliveries. Only events that the slot had not passed before
/// the fault may be duplicated.
pub(crate) async fn survives(
    name: &str,
    options: Options,
    inject_fault: impl AsyncFnOnce(&mut Scenario) -> Result<()>,
) -> Result<()> {
    run_scenario(name, options, async |scenario| {
        scenario.start_under_load().await?;
        scenario.env.add_fault_marker().await?;
        let started = Instant::now();
        inject_fault(scenario).await?;
        println!("{name}: the fault lasted {:.1?}", started.elapsed());
        scenario.verify().await.map(drop)
    })
    .await
}

impl Scenario {
    async fn new(name: &str, options: &Options, mut servers: Servers) -> Result<Self> {
        let mut pooled_broker = None;
        if let Some(options) = &options.broker {
            let broker = RabbitMq::start(options.clone()).await?;
            pooled_broker = Some(std::mem::replace(&mut servers.rabbitmq, broker));
        }
        let scope = servers.scope(name).await?;
        let queue =
            Queue::declare(&scope.amqp_url(), scope.name(), options.queue, &options.arguments).await?;
        queue.bind(scope.name(), options.keys).await?;
        let env = TestEnv::without_objects(scope, env!("CARGO_BIN_EXE_postrider"), queue);
        env.admin.expect(&["init"]).await?;
        env.grant().await?;
        testenv::writer::create_shop(&*env.sql().await?).await?;

        let mut postgres_url = env.relay_url();
        let mut broker_url = env.scope.amqp_url();
        let mut postgres_link = None;
        if options.postgres_link {
            let link = postgres_link.insert(Link::start(servers.postgres.port(), Protocol::Postgres)?);
            postgres_url = link.through(&postgres_url);
        }
        let mut broker_link = None;
        if options.broker_link {
            let link = broker_link.insert(Link::start(servers.rabbitmq.port(), Protocol::Amqp)?);
            broker_url = link.through(&broker_url);
        }
        if !options.session.is_empty() {
            let options: Vec<_> = options.session.iter().map(|option| format!("-c%20{option}")).collect();
            let options = options.join("%20").replace('=', "%3D");
            postgres_url = format!("{postgres_url}?options={options}");
        }
        let mut program = env
            .program
            .clone()
            .set("postgres.url", postgres_url)
            .set("rabbitmq.url", broker_url)
            // Outages in tests are short, so reconnect quickly.
            .set("retry.max_ms", "1000")
            // A busy machine must not trigger the confirm timeout. Tests of that timeout set their own.
            .set("rabbitmq.confirm_timeout_ms", "180000");
        for (key, value) in &options.configuration {
            program = program.set(key, *value);
        }
        if options.session.iter().any(|setting| setting.starts_with("wal_sender_timeout=")) {
            program = program.in_own_session();
        }
        Ok(Self {
            servers,
            pooled_broker,
            env,
            program,
            relays: Vec::new(),
            writer: None,
            consumer: None,
            taken: Vec::new(),
            faults: Vec::new(),
            postgres_link,
            broker_link,
            load: options.load.clone(),
        })
    }

    /// Starts a relay and the workload, and waits until events are being published.
    pub(crate) async fn start_under_load(&mut self) -> Result<()> {
        self.start_relay().await?;
        self.start_writer();
        self.wait_published(50).await
    }

    /// Starts another relay and waits until it is ready.
    pub(crate) async fn start_relay(&mut self) -> Result<()> {
        self.relays.push(self.program.run()?);
        self.relay().wait_ready(LIMIT).await
    }

    /// Starts the background workload.
    pub(crate) fn start_writer(&mut self) {
        self.writer = Some(self.env.write(&self.load));
    }

    /// The latest relay.
    pub(crate) fn relay(&mut self) -> &mut Relay {
        self.relays.last_mut().expect("the test has started a relay")
    }

    /// The proxy between the relay and PostgreSQL.
    pub(crate) fn postgres_link(&self) -> &Link {
        self.postgres_link.as_ref().expect("Options::postgres_link is set")
    }

    /// The proxy between the relay and RabbitMQ.
    pub(crate) fn broker_link(&self) -> &Link {
        self.broker_link.as_ref().expect("Options::broker_link is set")
    }

    /// Waits until a proxy has `connections` connections and cuts them. The relay may still be reconnecting
    /// after an earlier cut.
    pub(crate) async fn cut(link: &Link, connections: usize) -> Result<()> {
        eventually(format!("{connections} connections to be there"), LIMIT, async || {
            Ok((link.connections().await? >= connections).then_some(()))
        })
        .await?;
        let cut = link.cut().await?;
        ensure!(cut >= connections, "cut {connections} connections: there were {cut}");
        Ok(())
    }

    /// Waits until the broker has confirmed `more` additional events to the latest relay.
    pub(crate) async fn wait_published(&mut self, more: u32) -> Result<()> {
        let relay = self.relay();
        let goal = relay.metric("postrider_events_published_total").await? + f64::from(more);
        eventually(format!("{more} more events to be confirmed"), LIMIT, async || {
            let published = relay.metric("postrider_events_published_total").await?;
            Ok((published >= goal).then_some(()))
        })
        .await
    }

    /// Waits until the latest relay reports at least `least` outstanding events, and returns the count.
    pub(crate) async fn wait_outstanding(&mut self, least: u64) -> Result<u64> {
        let relay = self.relay();
        eventually(format!("{least} events to be outstanding"), LIMIT, async || {
            let outstanding =
                relay.status().await?["outstanding"]["events"].as_u64().context("read /status")?;
            Ok((outstanding >= least).then_some(outstanding))
        })
        .await
    }

    /// Ends a test: stops the workload, checks the deliveries with the oracle and stops the relay. Returns
    /// the messages in order of arrival.
    pub(crate) async fn verify(&mut self) -> Result<Vec<Delivery>> {
        self.verify_with_quarantined(&[]).await
    }

    /// Like [`Self::verify`], but expects exactly these events to remain in the quarantine.
    pub(crate) async fn verify_with_quarantined(&mut self, quarantined: &[&str]) -> Result<Vec<Delivery>> {
        let (verdict, deliveries) = self.run_oracle(quarantined, LIMIT).await?;
        verdict.expect_clean()?;
        self.stop_relay(LIMIT).await?;
        Ok(deliveries)
    }

    /// Stops the workload after 100 more events, waits for the slot to catch up and returns the oracle's
    /// verdict. The relay keeps running.
    pub(crate) async fn run_oracle(
        &mut self,
        quarantined: &[&str],
        limit: Duration,
    ) -> Result<(Verdict, Vec<Delivery>)> {
        if let Some(mut writer) = self.writer.take() {
            writer.wait_events(100, LIMIT).await?;
            writer.stop().await?;
        }
        let acknowledged = self.wait_acknowledged().await;
        let consumer = match self.consumer.take() {
            Some(consumer) => consumer,
            None => Consumer::start(&self.env.queue).await?,
        };
        let quarantine = self.quarantine().await?;
        let truth = self.env.truth().await?.with(&quarantine);
        let mut deliveries = std::mem::take(&mut self.taken);
        let remaining = truth.clone().without(&deliveries);
        deliveries.extend(consumer.finish(&remaining, limit).await?);
        let verdict = judge(&truth, &deliveries, &self.faults);
        // Report a lagging slot only now, because the verdict helps to explain it.
        acknowledged.with_context(|| verdict.to_string())?;
        println!("{} events, {} duplicates", verdict.committed, verdict.duplicates);
        let undelivered = quarantine.undelivered();
        let expected = quarantined.iter().all(|id| quarantine.of(id).is_some())
            && verdict.quarantined == quarantined.len();
        ensure!(
            expected && undelivered == quarantined.len(),
            "expected {} events in quarantine: {undelivered}\n{verdict}",
            quarantined.len()
        );
        Ok((verdict, deliveries))
    }

    /// Sends SIGTERM to the latest relay and expects a clean exit.
    pub(crate) async fn stop_relay(&mut self, limit: Duration) -> Result<()> {
        let started = Instant::now();
        let exit = self.relay().terminate(limit).await?;
        ensure!(exit.success(), "end the relay: {exit}");
        println!("SIGTERM to exit: {:.1?}", started.elapsed());
        Ok(())
    }

    /// Waits until everything committed so far is acknowledged.
    pub(crate) async fn wait_acknowledged(&mut self) -> Result<()> {
        let sql = self.env.sql().await?;
        let waited = Slot::wait_caught_up(&sql, self.env.name(), LIMIT).await;
        let position = self.env.slot().await?.confirmed_flush_lsn;
        waited.map(drop).with_context(|| format!("the slot is at {position}"))
    }

    /// Drops the slots and the queue so that they do not slow down later tests on the same servers.
    async fn clear(&mut self) -> Result<()> {
        self.relays.clear();
        self.writer = None;
        let sql = self.env.sql().await?;
        eventually("the slots to be dropped", LIMIT, async || {
            let drop_free = "select pg_drop_replication_slot(slot_name) from pg_replication_slots
                              where database = current_database() and not active";
            sql.query(drop_free, &[]).await.context("drop the slots")?;
            let count = "select count(*) from pg_replication_slots where database = current_database()";
            let left: i64 = sql.query_one(count, &[]).await.context("count the slots")?.get(0);
            Ok((left == 0).then_some(()))
        })
        .await?;
        self.env.queue.delete().await
    }

    fn into_servers(self) -> Servers {
        let Self { mut servers, pooled_broker, .. } = self;
        if let Some(broker) = pooled_broker {
            servers.rabbitmq = broker;
        }
        servers
    }

    fn logs(&self) -> String {
        let [of_relays, of_servers] = LOG_LINES;
        let relays = self.relays.iter().enumerate();
        let relays =
            relays.map(|(number, relay)| log_tail(&format!("relay {number}"), &relay.log_text(), of_relays));
        let postgres = log_tail("Postgres", &self.servers.postgres.log(), of_servers);
        let rabbitmq = log_tail("RabbitMQ", &self.servers.rabbitmq.log(), of_servers);
        relays.chain([postgres, rabbitmq]).collect()
    }
}

fn log_tail(source: &str, log: &str, count: usize) -> String {
    let lines: Vec<_> = log.lines().collect();
    let shown = &lines[lines.len().saturating_sub(count)..];
    format!("--- log of {source}\n{}\n", shown.join("\n"))
}
