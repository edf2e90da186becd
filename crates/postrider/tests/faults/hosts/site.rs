//! The fixture: a database with a workload, and two hosts for its relays.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, Queue, QueueKind};
use testenv::network::{Host, Network};
use testenv::oracle::{Event, Truth, judge};
use testenv::relay::{Program, Relay};
use testenv::writer::{Load, Writer, create_shop};
use testenv::{
    Addresses, LIMIT, Pooler, Postgres, PostgresOptions, RabbitMq, RabbitMqOptions, Scope, Source, Sql,
    TestEnv, eventually,
};

/// How a relay reads its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Wal,
    Polling,
    /// Polling through `PgBouncer`.
    Pooled,
}

/// What the cases of one test share.
pub(super) struct Shared<'a> {
    network: &'a Network,
    pub(super) broker: RabbitMq,
    postgres: PostgresOptions,
}

/// Runs `test` in a private network with a broker.
pub(super) async fn in_network(
    postgres: PostgresOptions,
    test: impl AsyncFnOnce(&Shared<'_>) -> Result<()>,
) -> Result<()> {
    // Other tools ask for such a timeout, and a takeover must not depend on it.
    let postgres = PostgresOptions { fsync: false, wal_sender_timeout_ms: Some(600_000), ..postgres };
    Network::isolate(async |network| {
        let settings = vec![("loopback_users".to_owned(), "none".to_owned())];
        let broker = RabbitMq::start(RabbitMqOptions { settings, ..RabbitMqOptions::default() }).await?;
        Box::pin(test(&Shared { network, broker, postgres })).await
    })
    .await
}

/// Fails with the errors of all cases that have failed.
pub(super) fn all(results: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors: Vec<_> =
        results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n\n"));
    Ok(())
}

impl Shared<'_> {
    /// Runs one case on a new site.
    pub(super) async fn case(
        &self,
        name: &str,
        mode: Mode,
        case: impl AsyncFnOnce(&mut Site) -> Result<()>,
    ) -> Result<()> {
        self.case_with_schema(name, mode, "", case).await
    }

    /// Like [`Self::case`], but runs the statements of `schema` before `postrider init`.
    pub(super) async fn case_with_schema(
        &self,
        name: &str,
        mode: Mode,
        schema: &str,
        case: impl AsyncFnOnce(&mut Site) -> Result<()>,
    ) -> Result<()> {
        let mut site = Box::pin(Site::start(self, format!("{name} ({mode:?})"), mode, schema)).await?;
        let result = Box::pin(case(&mut site)).await;
        let result = result.with_context(|| {
            let logs: Vec<_> = site.relays.iter().map(Relay::log_text).chain([site.postgres.log()]).collect();
            format!("{}\nfailed case {}", logs.join("\n---\n"), site.name)
        });
        // Stopping the servers blocks for seconds, which would add to the times of the other cases.
        tokio::task::spawn_blocking(|| drop(site)).await?;
        result
    }
}

/// Each site has its own PostgreSQL server, because open transactions and standbys affect all databases of one.
pub(super) struct Site {
    name: String,
    /// The relays, in the order of their hosts.
    pub(super) relays: Vec<Relay>,
    pub(super) hosts: [Host; 2],
    pub(super) env: TestEnv,
    pub(super) sql: Sql,
    /// The configuration for the hosts, with the relay's role.
    pub(super) program: Program,
    /// The port of PostgreSQL or of the pooler.
    pub(super) database_port: u16,
    pub(super) broker_port: u16,
    writer: Option<Writer>,
    consumer: Consumer,
    _pooler: Option<Pooler>,
    pub(super) postgres: Postgres,
}

impl Site {
    async fn start(shared: &Shared<'_>, name: String, mode: Mode, schema: &str) -> Result<Self> {
        let source = if mode == Mode::Wal { Source::Wal } else { Source::Polling };
        let postgres =
            Postgres::start(PostgresOptions { wal_level: source.wal_level(), ..shared.postgres.clone() })
                .await?;
        postgres.write("data/pg_hba.conf", "local all all trust\nhost all all all scram-sha-256\n")?;
        postgres.reload()?;
        let (broker_port, ctl) = (shared.broker.port(), shared.broker.ctl().clone());
        let addresses = Addresses { postgres_port: postgres.port(), rabbitmq_port: broker_port, ctl };
        let scope = Scope::create(addresses, &name).await?;
        let queue = Queue::bound(&scope.amqp_url(), scope.name(), QueueKind::Classic, scope.name()).await?;
        let env = TestEnv::without_objects(scope, env!("CARGO_BIN_EXE_postrider"), queue);
        let sql = env.sql().await?;
        sql.batch_execute(schema).await?;
        env.admin.expect(source.init_arguments()).await?;
        env.grant().await?;
        create_shop(&sql).await?;

        let mut pooler = None;
        if mode == Mode::Pooled {
            pooler = Some(Pooler::start(postgres.port(), "postrider_relay", "relay-secret", "").await?);
        }
        let database_port = pooler.as_ref().map_or(postgres.port(), Pooler::port);
        let url = TestEnv { scope: env.scope.on_postgres_port(database_port), ..env.clone() }.relay_url();
        let program = env
            .program
            .clone()
            .set("postgres.url", Host::url(&url))
            .set("rabbitmq.url", Host::url(&env.scope.amqp_url()));
        Ok(Self {
            name,
            relays: Vec::new(),
            hosts: [shared.network.host().await?, shared.network.host().await?],
            consumer: Consumer::start(&env.queue).await?,
            env,
            sql,
            program,
            database_port,
            broker_port,
            writer: None,
            _pooler: pooler,
            postgres,
        })
    }

    /// Sets a configuration key for the relays that start later.
    pub(super) fn set(&mut self, key: &str, value: &str) {
        self.program = self.program.clone().set(key, value);
    }

    /// Starts a relay on the next host.
    pub(super) fn start_relay(&mut self) -> Result<&mut Relay> {
        let index = self.relays.len();
        self.relays.push(self.hosts[index].program(&self.program).run()?);
        Ok(&mut self.relays[index])
    }

    /// Starts an active relay and a standby.
    pub(super) async fn start_both(&mut self) -> Result<()> {
        self.start_relay()?.wait_ready(LIMIT).await?;
        self.start_relay()?.wait_reason("standby", LIMIT).await
    }

    pub(super) async fn cut_power(&mut self) -> Result<()> {
        self.hosts[0].cut_power(&mut self.relays[0]).await
    }

    /// Waits until the workload has committed more events. The first call starts it.
    pub(super) async fn write(&mut self) -> Result<()> {
        let load =
            Load { writers: 1, payload_bytes: 2000, transactions_per_second: Some(5.0), ..Load::default() };
        self.writer.get_or_insert_with(|| self.env.write(&load)).wait_events(5, LIMIT).await
    }

    /// Waits until new events and all earlier ones have arrived.
    pub(super) async fn deliver(&mut self) -> Result<()> {
        self.write().await?;
        self.consumer.wait_all(&self.env.truth().await?, LIMIT).await
    }

    /// Prints how long something has taken.
    pub(super) fn report(&self, what: &str, since: Instant) {
        println!("{}: {what} after {:.1?}", self.name, since.elapsed());
    }

    /// Waits until a session has this `wait_event`, and returns its pid.
    pub(super) async fn session_waiting_for(&self, event: &str) -> Result<i32> {
        let query =
            "select pid from pg_stat_activity where usename = 'postrider_relay' and wait_event ~ $1 limit 1";
        let found = async || Ok(self.sql.query_opt(query, &[&event]).await?.map(|row| row.get(0)));
        eventually(format!("a session to wait for {event}"), LIMIT, found).await
    }

    /// Fails unless the session `pid` releases all of its locks within a minute.
    pub(super) async fn expect_locks_released(&self, pid: i32) -> Result<()> {
        let query = "select from pg_locks where pid = $1";
        let released = async || Ok(self.sql.query(query, &[&pid]).await?.is_empty().then_some(()));
        eventually("the locks to be released", Duration::from_secs(60), released).await
    }

    /// Creates `public.pause()`, a trigger function of this `kind`. Its first call waits for [`Self::resume`].
    pub(super) async fn create_pause(&self, kind: &str) -> Result<()> {
        let result = if kind == "trigger" { "null" } else { "" };
        let statements = format!(
            "select pg_advisory_lock(1);
             create sequence public.calls; grant usage on public.calls to public;
             create function public.pause() returns {kind} language plpgsql as $$ begin
               if nextval('public.calls') = 1 then
                 while not pg_try_advisory_xact_lock_shared(1) loop perform pg_sleep(0.2); end loop;
               end if;
               return {result};
             end $$"
        );
        Ok(self.sql.batch_execute(&statements).await?)
    }

    pub(super) async fn resume(&self) -> Result<()> {
        Ok(self.sql.batch_execute("select pg_advisory_unlock(1)").await?)
    }

    /// Drops the slot and starts a relay whose recovery pauses while it copies the rows. Returns the copying session.
    pub(super) async fn start_paused_recovery(&mut self) -> Result<i32> {
        self.create_pause("trigger").await?;
        let statements = "select pg_drop_replication_slot(slot_name) from pg_replication_slots;
            create trigger pause after insert on postrider.existing
            for each row when (new.number = 1) execute function public.pause()";
        self.sql.batch_execute(statements).await?;
        self.write().await?;
        self.start_relay()?;
        self.session_waiting_for("PgSleep").await
    }

    /// Stops the workload and checks all deliveries with the oracle.
    pub(super) async fn verify(&mut self) -> Result<()> {
        let truth = self.finish().await?;
        judge(&truth, &self.consumer.deliveries(), &[]).expect_clean()
    }

    /// Like [`Self::verify`], but allows for a recovery or a replay, which repeats events and gives them new positions.
    pub(super) async fn verify_first_copies(&mut self) -> Result<()> {
        let mut truth = Truth::default();
        for event in self.finish().await?.events() {
            truth.add(Event { place: None, ..event.clone() })?;
        }
        let (mut deliveries, mut seen) = (self.consumer.deliveries(), HashSet::new());
        deliveries.retain(|delivery| seen.insert(delivery.message_id().to_owned()));
        judge(&truth, &deliveries, &[]).expect_clean()
    }

    async fn finish(&mut self) -> Result<Truth> {
        self.write().await?;
        self.writer.take().context("find the workload")?.stop().await?;
        let truth = self.env.truth().await?;
        self.consumer.wait_all(&truth, LIMIT).await?;
        self.consumer.wait_quiet(Duration::from_secs(1), LIMIT).await?;
        Ok(truth)
    }
}
