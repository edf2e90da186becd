//! A private database, slot and publication per test, with connections as superuser and as the relay's role.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use postrider_postgres::{
    Admin, Error, FatalProblem, Inspection, Progress, ROLES_SQL, Reason, RelayTarget, Server, SlotOptions,
    SlotStream, TableName, preflight, setup, source,
};
use postrider_relay::{
    Backoff, CheckOutcome, Frame, Lsn, MappingSettings, Now, Output, QuarantineScope, Relay, Settings,
    Unrouted, Watermark,
};
use testenv::{Postgres, PostgresOptions, Roles, Sql, eventually};
use tokio::sync::OnceCell;

pub(crate) use testenv::LIMIT;

/// The relay's login in the first database of a private server.
pub(crate) const RELAY: &str = "postrider_relay";
pub(crate) const RELAY_PASSWORD: &str = "relay-secret";

/// Leaves time for other tests' transactions to end.
pub(crate) const INIT: SlotOptions = SlotOptions { wait: LIMIT, failover: true };

/// The server for tests that affect only their own database.
static SHARED: OnceCell<Postgres> = OnceCell::const_new();

pub(crate) async fn shared() -> Result<&'static Postgres> {
    // Slots are not dropped after a test.
    let settings = vec![("max_replication_slots".to_owned(), "256".to_owned())];
    let start = async || {
        let server = Postgres::start(PostgresOptions { settings, ..options() }).await?;
        Roles::reserve_standard(&Sql::connect(&socket_url(&server, "postgres", "postgres")).await?).await?;
        anyhow::Ok(server)
    };
    SHARED.get_or_try_init(start).await
}

pub(crate) fn options() -> PostgresOptions {
    PostgresOptions { fsync: false, ..PostgresOptions::default() }
}

/// A URL for the Unix socket, which uses trust authentication.
pub(crate) fn socket_url(server: &Postgres, user: &str, database: &str) -> String {
    let folder = server.socket_folder().display().to_string().replace('/', "%2F");
    format!("postgres://{user}@{folder}:{}/{database}", server.port())
}

pub(crate) struct TestEnv {
    pub(crate) server_url: String,
    pub(crate) sql: Sql,
    pub(crate) owner: Admin,
    pub(crate) target: RelayTarget,
    pub(crate) roles: Roles,
}

impl TestEnv {
    /// An empty database on the shared server.
    pub(crate) async fn empty(name: &str) -> Result<TestEnv> {
        TestEnv::empty_on(shared().await?, name).await
    }

    pub(crate) async fn empty_on(server: &Postgres, name: &str) -> Result<TestEnv> {
        let admin = Sql::connect(&socket_url(server, "postgres", "postgres")).await?;
        admin.batch_execute(&format!("create database {name}")).await?;
        let roles = Roles::of(&admin, name).await?;
        let owner_url = socket_url(server, "postgres", name);
        Ok(TestEnv {
            server_url: server.url(roles.relay(), RELAY_PASSWORD, name),
            sql: Sql::connect(&owner_url).await?,
            owner: Admin::connect(&Server::parse(&owner_url)?).await?,
            target: RelayTarget::new(name, "postrider", vec![TableName::default_outbox()])?,
            roles,
        })
    }

    /// A database after `init` and `roles.sql`.
    pub(crate) async fn ready(name: &str) -> Result<TestEnv> {
        TestEnv::ready_on(shared().await?, name).await
    }

    pub(crate) async fn ready_on(server: &Postgres, name: &str) -> Result<TestEnv> {
        let env = TestEnv::empty_on(server, name).await?;
        env.init().await?;
        Ok(env)
    }

    pub(crate) async fn init(&self) -> Result<(), Error> {
        setup::init_with_backfill(&self.owner, &self.target, INIT, None, &mut |_: Progress| {}).await?;
        self.grant().await
    }

    /// Runs `roles.sql` and gives the relay's role its password.
    pub(crate) async fn grant(&self) -> Result<(), Error> {
        let password = testenv::postgres::fast_password(RELAY_PASSWORD);
        let script = format!("{ROLES_SQL}; alter role {} password '{password}'", self.roles.relay());
        self.sql.batch_execute(&script).await.map_err(|e| Error::Outage(format!("{e:?}").into()))
    }

    pub(crate) fn server(&self) -> Server {
        Server::parse(&self.server_url).expect("testenv's URL is good")
    }

    /// Connects as the relay's role.
    pub(crate) async fn admin(&self) -> Result<Admin, Error> {
        Admin::connect(&self.server()).await
    }

    /// Connects, checks and starts streaming, as `postrider run` does.
    pub(crate) async fn run(&self) -> Result<(Admin, SlotStream), Error> {
        let admin = self.admin().await?;
        preflight::check(&admin, &self.target, None).await?;
        let stream = SlotStream::resume(
            &admin,
            &self.target,
            Duration::from_millis(200),
            Lsn(0),
            source::Protocol::AtCommit,
        )
        .await?;
        Ok((admin, stream))
    }

    /// Acknowledges `lsn`, closes the stream and returns the slot's final position. From PostgreSQL 17 on, a
    /// clean stop also acknowledges later WAL that contains no events.
    pub(crate) async fn close_at(&self, stream: SlotStream, lsn: Lsn) -> Result<Lsn> {
        let position = stream.close(Some(watermark(lsn)), LIMIT).await.context("close the stream")?;
        let expected = if self.owner.version() >= 17 { position >= lsn } else { position == lsn };
        assert!(expected, "acknowledged {lsn}, but the slot is at {position}");
        Ok(position)
    }

    pub(crate) async fn insert(&self, aggregate: &str) -> Result<()> {
        self.sql
            .execute(
                "insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('t', $1, 'e')",
                &[&aggregate],
            )
            .await
            .context("insert an event")?;
        Ok(())
    }

    /// Runs statements as a superuser. They may contain the placeholders of [`Roles::fill`].
    pub(crate) async fn execute(&self, statements: &str) -> Result<()> {
        let statements = self.roles.fill(statements);
        self.sql.batch_execute(&statements).await.with_context(|| format!("execute {statements}"))
    }

    pub(crate) async fn inspect(&self) -> Result<Inspection, Error> {
        preflight::inspect(&self.owner, &self.target).await
    }

    pub(crate) async fn slot_is_free(&self) -> Result<()> {
        eventually("the slot to be free", LIMIT, async || {
            let slot = self.inspect().await?.slot.context("find the slot")?;
            Ok(slot.active_pid.is_none().then_some(()))
        })
        .await
    }

    /// Applies the printed fix: SQL as a superuser, and commands through their library equivalents.
    pub(crate) async fn apply(&self, problem: &FatalProblem) -> Result<()> {
        let text = problem.to_string();
        let lines: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("  cure: ")).collect();
        assert!(!lines.is_empty(), "no fix in {text}");
        for line in lines {
            match line {
                "postrider init" => self.init().await?,
                "postrider slot adopt --yes" => {
                    let admin = self.admin().await?;
                    let inspection = preflight::inspect(&admin, &self.target).await?;
                    let continuity = source::assess_slot(&admin, &self.target, &inspection).await?;
                    assert!(source::adopt_slot(&admin, &self.target, &inspection, continuity).await?);
                }
                "postrider slot create" => {
                    setup::slot_create(&self.admin().await?, &self.target, INIT, &mut |_: Progress| {})
                        .await?;
                }
                // These tests have no relay to backfill with, and the conflicting slot is their own, so just
                // replace it.
                line if line == "postrider recover" || line.starts_with("postrider --set postgres.slot=") => {
                    setup::slot_drop(&self.admin().await?, self.target.slot()).await?;
                    self.init().await?;
                }
                line if line.starts_with("set postgres.slot = ") => {}
                statement => self.execute(statement).await?,
            }
        }
        Ok(())
    }

    /// Expects startup to fail for `reason`, applies the fixes, and checks that an event is then streamed.
    /// One fix may reveal the next problem.
    pub(crate) async fn expect_problem_and_fix(&self, reason: Reason) -> Result<()> {
        let problem = expect_fatal(self.run().await)?;
        assert_eq!(problem.reason, reason, "{problem}");
        self.fix_and_stream(problem).await
    }

    pub(crate) async fn fix_and_stream(&self, mut problem: FatalProblem) -> Result<()> {
        for _ in 0..4 {
            self.apply(&problem).await.with_context(|| format!("fix {problem}"))?;
            match self.run().await {
                Ok((_admin, mut stream)) => {
                    self.insert("fixed").await?;
                    return receives(&mut stream, "fixed").await;
                }
                Err(Error::Stop(next)) => problem = *next,
                Err(e) => bail!("run after the fix: {e}"),
            }
        }
        bail!("still stopped after four fixes: {problem}")
    }
}

/// Extracts the expected fatal problem.
pub(crate) fn expect_fatal<T>(result: Result<T, Error>) -> Result<FatalProblem> {
    match result {
        Err(Error::Stop(problem)) => Ok(*problem),
        Err(e) => bail!("expected a fatal problem, got: {e}"),
        Ok(_) => bail!("expected a fatal problem, but it succeeded"),
    }
}

/// Reads up to the commit of a change that contains `text`.
pub(crate) async fn receives(stream: &mut SlotStream, text: &str) -> Result<()> {
    receive_commit(stream, text).await.map(drop)
}

/// Like [`receives`], and returns the commit's end position.
pub(crate) async fn receive_commit(stream: &mut SlotStream, text: &str) -> Result<Lsn> {
    let mut found = false;
    let reading = async {
        loop {
            match stream.next().await? {
                Frame::Change(bytes) => found |= bytes.windows(text.len()).any(|w| w == text.as_bytes()),
                Frame::Commit { end_lsn, .. } if found => return Ok(end_lsn),
                _ => {}
            }
        }
    };
    tokio::time::timeout(LIMIT, reading).await.with_context(|| format!("receive {text}"))?
}

/// Obtains a watermark by feeding a keepalive to an idle state machine, since nothing else can construct one.
pub(crate) fn watermark(lsn: Lsn) -> Watermark {
    let settings = Settings {
        mapping: MappingSettings::default(),
        lanes: 1,
        extra_lanes: 0,
        window_events: 1,
        events_per_key: 1,
        in_flight_events: 1,
        in_flight_bytes: 1,
        spill_bytes: 0,
        events_per_second: 0,
        slot: "postrider".to_owned(),
        backoff: Backoff { first: Duration::from_secs(1), max: Duration::from_secs(1), jitter: 0.0 },
        attempts: 1,
        scope: QuarantineScope::Key,
        unrouted: Unrouted::Key,
        optional_keys: Vec::new(),
        burst_events: 1,
        auto_retry: false,
        retention: None,
        report_every: Duration::from_secs(1),
        tracing: false,
        seed: 0,
    };
    let mut relay = Relay::new(settings);
    let mut now = Now { mono: Duration::ZERO, unix_us: 0 };
    relay.on_session_start(now);
    relay
        .on_frame(now, Frame::Keepalive { wal_end: lsn, reply_requested: false })
        .expect("a keepalive is in order");
    for _ in 0..10 {
        now.mono += Duration::from_secs(1);
        while let Some(output) = relay.next_output(now) {
            match output {
                Output::Check(id) => relay.on_slot_check(now, id, CheckOutcome::Sound),
                Output::Report(watermark) => return watermark,
                _ => {}
            }
        }
    }
    panic!("no watermark from a keepalive");
}
