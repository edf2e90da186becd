//! What an administrator sets for the sessions of a role or of a database, or a person in the URL: none of it reaches
//! ours.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Delivery;

use crate::messages::custom_tables::{TYPES, typed};
use crate::support::{TestEnv, Version, expect};

const PASSWORD: &str = "relay-secret";

/// Each setting with a value that would do harm. PostgreSQL has one `default_table_access_method` only.
const SETTINGS: [(&str, &str); 27] = [
    ("DateStyle", "German"),
    ("IntervalStyle", "sql_standard"),
    ("TimeZone", "Asia/Kathmandu"),
    ("extra_float_digits", "-15"),
    ("bytea_output", "escape"),
    ("lc_monetary", "C.UTF-8"),
    ("lc_numeric", "C.UTF-8"),
    ("lc_messages", "C.UTF-8"),
    ("client_encoding", "LATIN1"),
    ("quote_all_identifiers", "on"),
    ("search_path", "pg_temp"),
    ("standard_conforming_strings", "off"),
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
enum Of {
    Role,
    Database,
    Url,
}

/// The roles of the relay and of a person at the command line, and where they are told their settings.
struct Sessions {
    env: TestEnv,
    of: Of,
    roles: [String; 2],
}

impl Sessions {
    async fn new(version: Version, of: Of) -> Result<Self> {
        let (table, extra) = typed();
        let mut env = TestEnv::uninitialized(version.scope("sessions").await?).await?;
        let roles = ["relay", "person"].map(|role| env.rig.scope.named(role));
        for (key, value) in [
            ("outbox.table", "public.typed"),
            ("outbox.aggregate_type", "kind"),
            ("outbox.aggregate_id", "number"),
            ("outbox.extra", &extra),
        ] {
            env.rig.admin = env.rig.admin.clone().set(key, value);
            env.rig.program = env.rig.program.clone().set(key, value);
        }
        env.execute(&table).await?;
        env.execute(&format!("create role {} superuser login password '{PASSWORD}'", roles[1])).await?;
        Ok(Self { env, of, roles })
    }

    /// From now on new sessions have these settings and no others.
    async fn apply(&mut self, settings: &[(&str, &str)]) -> Result<()> {
        let database = format!("database {}", self.env.name());
        let whom: Vec<String> = match self.of {
            Of::Role => self.roles.iter().map(|role| format!("role {role}")).collect(),
            Of::Database => vec![database],
            Of::Url => Vec::new(),
        };
        for whom in whom {
            // The relay's is created later.
            if !whom.ends_with("relay") || self.relay_exists().await? {
                self.env.execute(&format!("alter {whom} reset all")).await?;
                for (name, value) in settings {
                    self.env.execute(&format!("alter {whom} set {name} = '{value}'")).await?;
                }
            }
        }
        // Only a superuser may set the other one.
        let own = settings.iter().filter(|(name, _)| *name != "lc_messages");
        let options: Vec<String> = own.map(|(name, value)| format!("-c%20{name}%3D{value}")).collect();
        let query =
            if self.of == Of::Url { format!("?options={}", options.join("%20")) } else { String::new() };
        let url = |role: &str| self.env.rig.scope.postgres_url(role, PASSWORD) + &query;
        let [relay, person] = [url(&self.roles[0]), url(&self.roles[1])];
        self.env.rig.program = self.env.rig.program.clone().set("postgres.url", relay);
        self.env.rig.admin = self.env.rig.admin.clone().set("postgres.url", person);
        Ok(())
    }

    async fn relay_exists(&self) -> Result<bool> {
        let query = format!("select count(*)::text from pg_roles where rolname = '{}'", self.roles[0]);
        Ok(self.env.text(&query).await? == "1")
    }

    /// A relay delivers a row of every type, written by a session that nobody has set anything for.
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

    /// An event goes into quarantine, and comes back when a person asks for it.
    async fn quarantine_and_retry(&self) -> Result<()> {
        let mut relay = self.env.start_relay().await?;
        self.env
            .execute("insert into typed (id, kind, number, payload) values (9, 'so so', 43, '1')")
            .await?;
        self.env.wait_states(&[("43", "parked")]).await?;
        let mended = "update postrider.quarantine set event_type = 'placed', routing_key = 'mended'
            where aggregate_id = '43'";
        self.env.execute(mended).await?;
        expect(&self.env.rig.admin, "quarantine retry --all", 0).await?;
        assert_eq!(self.env.next_message().await?.message_id(), "9");
        relay.expect_drain().await
    }
}

async fn carried(version: Version, of: Of, settings: &[(&str, &str)]) -> Result<()> {
    let mut sessions = Sessions::new(version, of).await?;
    sessions.apply(settings).await?;
    expect(&sessions.env.rig.admin, "init", 0).await?;
    // Roles are granted by an administrator's own session.
    sessions.apply(&[]).await?;
    sessions.env.rig.grant().await?;
    let relay = &sessions.roles[0];
    let create =
        format!("create role {relay} login replication password '{PASSWORD}' in role postrider_relay");
    sessions.env.execute(&create).await?;
    let usual = sessions.deliver(1).await?;

    sessions.apply(settings).await?;
    let delivery = sessions.deliver(2).await?;
    for (number, kind) in TYPES.iter().enumerate() {
        let name = format!("h{number}");
        ensure!(delivery.headers.get(&name) == usual.headers.get(&name), "{kind:?}: {delivery:?}");
    }
    sessions.quarantine_and_retry().await?;
    for words in ["doctor", "status", "slot list", "quarantine list --all-states", "init"] {
        let (printed, _) = expect(&sessions.env.rig.admin, words, 0).await?;
        ensure!(!printed.is_empty(), "{words} says something");
    }
    Ok(())
}

/// All in one go; if that fails, one after the other, so that the failure names the setting.
async fn expect_carried(version: Version, of: Of, more: &[(&str, &str)]) -> Result<()> {
    let settings = [&SETTINGS, more].concat();
    let Err(together) = carried(version, of, &settings).await else { return Ok(()) };
    println!("together: {together:?}");
    for one in settings {
        carried(version, of, &[one]).await.with_context(|| format!("{} = {} ({of:?})", one.0, one.1))?;
    }
    Err(together.context("each setting is carried alone, but not all together"))
}

#[tokio::test]
async fn what_a_role_sets_for_its_sessions_does_not_reach_ours() -> Result<()> {
    expect_carried(Version::Installed, Of::Role, &[]).await
}

#[tokio::test]
async fn what_a_database_sets_for_its_sessions_does_not_reach_ours() -> Result<()> {
    expect_carried(Version::V18, Of::Database, &[("transaction_timeout", "1s")]).await
}

#[tokio::test]
async fn what_the_url_sets_for_a_session_does_not_reach_ours() -> Result<()> {
    expect_carried(Version::Installed, Of::Url, &[]).await
}
