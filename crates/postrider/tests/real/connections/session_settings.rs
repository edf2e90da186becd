//! Session defaults set on the role, on the database or in the URL do not affect Postrider.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Delivery;

use crate::messages::custom_tables::{TYPES, typed};
use crate::support::{TestEnv, expect};

const PASSWORD: &str = "relay-secret";

/// Settings with values that would break the relay. `default_table_access_method` is omitted because
/// PostgreSQL ships only one access method.
const SETTINGS: [(&str, &str); 26] = [
    ("DateStyle", "German"),
    ("IntervalStyle", "sql_standard"),
    ("TimeZone", "NPT-5:45"),
    ("extra_float_digits", "-15"),
    ("bytea_output", "escape"),
    ("lc_monetary", "C.UTF-8"),
    ("lc_numeric", "C.UTF-8"),
    ("lc_messages", "C.UTF-8"),
    ("client_encoding", "LATIN1"),
    ("quote_all_identifiers", "on"),
    ("search_path", "pg_temp"),
    ("array_nulls", "off"),
    ("client_min_messages", "log"),
    ("statement_timeout", "1ms"),
    ("idle_session_timeout", "1ms"),
    ("idle_in_transaction_session_timeout", "1ms"),
    ("lock_timeout", "1ms"),
    ("default_transaction_isolation", "serializable"),
    ("default_transaction_deferrable", "on"),
    ("default_transaction_read_only", "on"),
    ("transform_null_equals", "on"),
    ("row_security", "on"),
    ("exit_on_error", "on"),
    ("synchronous_commit", "off"),
    ("xmlbinary", "hex"),
    ("check_function_bodies", "off"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Role,
    Database,
    Url,
}

/// A relay role, an administrator role, and the level at which their session defaults are set.
struct Sessions {
    env: TestEnv,
    level: Level,
    roles: [String; 2],
}

impl Sessions {
    async fn new(level: Level) -> Result<Self> {
        let (table, extra) = typed();
        let mut env = TestEnv::uninitialized(testenv::Scope::shared("sessions").await?).await?;
        let roles = ["relay", "person"].map(|role| env.scope.named(role));
        for (key, value) in [
            ("outbox.table", "public.typed"),
            ("outbox.aggregate_type", "kind"),
            ("outbox.aggregate_id", "number"),
            ("outbox.extra", &extra),
        ] {
            env.set(key, value);
        }
        env.execute(&table).await?;
        env.execute(&format!("create role {} superuser login password '{PASSWORD}'", roles[1])).await?;
        Ok(Self { env, level, roles })
    }

    /// Replaces the defaults for new sessions.
    async fn apply(&mut self, settings: &[(&str, &str)]) -> Result<()> {
        let database = format!("database {}", self.env.name());
        let target: Vec<String> = match self.level {
            Level::Role => self.roles.iter().map(|role| format!("role {role} in {database}")).collect(),
            Level::Database => vec![database],
            Level::Url => Vec::new(),
        };
        for target in target {
            // The relay's role does not exist until after `init`.
            if !target.contains("relay in ") || self.relay_exists().await? {
                self.env.execute(&format!("alter {target} reset all")).await?;
                for (name, value) in settings {
                    self.env.execute(&format!("alter {target} set {name} = '{value}'")).await?;
                }
            }
        }
        // Only a superuser may set `lc_messages`.
        let allowed = settings.iter().filter(|(name, _)| *name != "lc_messages");
        let options: Vec<String> = allowed.map(|(name, value)| format!("-c%20{name}%3D{value}")).collect();
        let query = if self.level == Level::Url {
            format!("?options={}", options.join("%20"))
        } else {
            String::new()
        };
        let url = |role: &str| self.env.scope.postgres_url(role, PASSWORD) + &query;
        let [relay, admin] = [url(&self.roles[0]), url(&self.roles[1])];
        self.env.program = self.env.program.clone().set("postgres.url", relay);
        self.env.admin = self.env.admin.clone().set("postgres.url", admin);
        Ok(())
    }

    async fn relay_exists(&self) -> Result<bool> {
        let query = format!("select count(*)::text from pg_roles where rolname = '{}'", self.roles[0]);
        Ok(self.env.text(&query).await? == "1")
    }

    /// Inserts a row with every column type from an unmodified session, and returns its message.
    async fn deliver(&self, id: u32) -> Result<Delivery> {
        let mut relay = self.env.start_relay().await?;
        let values: Vec<_> = TYPES.iter().map(|(kind, value)| format!("{value}::{kind}")).collect();
        let payload = r#" { "n": 1.10, "ü":1E400, "a\\b":1, "a" : 2 }"#;
        let insert =
            format!("insert into typed values ({id}, 'so so', 42, 'all', '{payload}', {})", values.join(","));
        self.env.execute(&insert).await?;
        let delivery = self.env.next_message().await?;
        assert_eq!((delivery.message_id(), &*delivery.body), (&*id.to_string(), payload.as_bytes()));
        relay.expect_drain().await?;
        Ok(delivery)
    }

    async fn quarantine_and_retry(&self) -> Result<()> {
        let mut relay = self.env.start_relay().await?;
        self.env
            .execute("insert into typed (id, kind, number, payload) values (9, 'so so', 43, '1')")
            .await?;
        self.env.wait_states(&[("43", "parked")]).await?;
        let repair = "update postrider.quarantine set event_type = 'placed', routing_key = 'edited'
            where aggregate_id = '43'";
        self.env.execute(repair).await?;
        expect(&self.env.admin, "quarantine retry --all", 0).await?;
        assert_eq!(self.env.next_message().await?.message_id(), "9");
        relay.expect_drain().await
    }
}

async fn check_settings(level: Level, settings: &[(&str, &str)]) -> Result<()> {
    let mut sessions = Sessions::new(level).await?;
    sessions.apply(settings).await?;
    expect(&sessions.env.admin, "init", 0).await?;
    // Remove the defaults to grant privileges and to deliver the baseline message.
    sessions.apply(&[]).await?;
    sessions.env.grant().await?;
    let relay = &sessions.roles[0];
    let create = format!("create role {relay} login replication password '{PASSWORD}' in role RELAY_ROLE");
    sessions.env.execute(&create).await?;
    let baseline = sessions.deliver(1).await?;

    sessions.apply(settings).await?;
    let delivery = sessions.deliver(2).await?;
    for (number, kind) in TYPES.iter().enumerate() {
        let name = format!("h{number}");
        ensure!(delivery.headers.get(&name) == baseline.headers.get(&name), "{kind:?}: {delivery:?}");
    }
    sessions.quarantine_and_retry().await?;
    for args in ["doctor", "status", "slot list", "quarantine list --all-states", "init"] {
        let (printed, _) = expect(&sessions.env.admin, args, 0).await?;
        ensure!(!printed.is_empty(), "{args} printed nothing");
    }
    Ok(())
}

/// Tests all settings together. After a failure, tests each one separately to identify the cause.
async fn expect_no_effect(level: Level) -> Result<()> {
    let probe = TestEnv::uninitialized(testenv::Scope::shared("version").await?).await?;
    let version = probe.postgres_version().await?;
    // macOS has this locale only since version 15.
    let has_locale = probe.scope.connect().await?.accepts("lc_numeric", "C.UTF-8").await?;
    drop(probe);
    let mut settings = SETTINGS.to_vec();
    settings.retain(|(_, value)| has_locale || *value != "C.UTF-8");
    if version < 19 {
        settings.push(("standard_conforming_strings", "off"));
    }
    if version >= 17 && level == Level::Database {
        settings.push(("transaction_timeout", "1s"));
    }
    let Err(together) = check_settings(level, &settings).await else { return Ok(()) };
    println!("together: {together:?}");
    for one in settings {
        check_settings(level, &[one]).await.with_context(|| format!("{} = {} ({level:?})", one.0, one.1))?;
    }
    Err(together.context("the settings fail only in combination"))
}

#[tokio::test]
async fn role_settings_have_no_effect() -> Result<()> {
    expect_no_effect(Level::Role).await
}

#[tokio::test]
async fn url_options_have_no_effect() -> Result<()> {
    expect_no_effect(Level::Url).await
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn database_settings_have_no_effect() -> Result<()> {
        expect_no_effect(Level::Database).await
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn read_only_login_trigger_has_no_effect() -> Result<()> {
        let server = testenv::Postgres::start(testenv::PostgresOptions::version(18)?).await?;
        let env = TestEnv::on_server(&server, "login trigger").await?;
        let trigger = "create function read_only() returns event_trigger language plpgsql as
              $$ begin perform set_config('default_transaction_read_only', 'on', false); end $$;
            create event trigger read_only on login execute function read_only();
            alter event trigger read_only enable always";
        env.execute(trigger).await?;
        let sql = env.scope.connect().await?;
        let refused =
            sql.batch_execute("create table refused (id int)").await.expect_err("sessions are read only");
        ensure!(refused.code().map(tokio_postgres::error::SqlState::code) == Some("25006"), "{refused}");
        let mut relay = env.start_relay().await?;
        let id = env.write_event().await?;
        env.wait_message(&id).await?;
        env.execute("select postrider.emit('order', '1', 'placed', '1', headers => '{\"CC\": 1}')").await?;
        env.wait_states(&[("1", "parked")]).await?;
        relay.expect_drain().await
    }
}
