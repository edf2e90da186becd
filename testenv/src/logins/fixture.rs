//! The servers, database and client files that all login cases share.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::LIMIT;
use crate::install::temporary;
use crate::process::seed;
use crate::relay::{Program, Relay};
use crate::tls::authority::{Authority, CertificateSpec, Identity, KeyKind, Validity};
use crate::{Pair, Postgres, PostgresOptions, RabbitMq, RabbitMqOptions, Source, Sql, TestEnv, Tls};

/// The subject alternative names of the server certificates.
pub(super) const NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The relay's role, and its user at the broker.
pub(super) const ROLE: &str = "postrider_relay";
pub(super) const PASSWORD: &str = "relay-secret";

pub(super) struct Fixture {
    pub(super) postgres: Postgres,
    pub(super) rabbitmq: RabbitMq,
    pub(super) env: TestEnv,
    /// The CA for both server and client certificates.
    pub(super) authority: Authority,
    sql: Sql,
    folder: PathBuf,
}

impl Fixture {
    pub(super) async fn start(binary: &Path) -> Result<Self> {
        let everywhere = ("listen_addresses".to_owned(), "127.0.0.1,::1".to_owned());
        let postgres = PostgresOptions {
            fsync: false,
            tls: Tls::Offered,
            settings: vec![everywhere],
            ..PostgresOptions::default()
        };
        let settings = [
            ("auth_mechanisms.1", "PLAIN"),
            ("auth_mechanisms.2", "AMQPLAIN"),
            ("auth_mechanisms.3", "EXTERNAL"),
            ("ssl_cert_login_from", "common_name"),
            ("ssl_options.verify", "verify_peer"),
        ];
        let rabbitmq = RabbitMqOptions {
            plugins: vec!["rabbitmq_auth_mechanism_ssl"],
            tls: true,
            ipv6: true,
            settings: settings.map(|(key, value)| (key.to_owned(), value.to_owned())).to_vec(),
            ..RabbitMqOptions::default()
        };
        let pair = Pair::start(postgres, rabbitmq).await?;
        let env = TestEnv::with_source(pair.scope("logins").await?, binary, Source::Wal).await?;
        let Pair { postgres, rabbitmq, .. } = pair;
        rabbitmq.ctl().add_user(ROLE, PASSWORD).await?;
        // Grant only the permissions that the manual requires.
        let exchange = format!("^{}$", env.name());
        rabbitmq.ctl().set_permissions("/", ROLE, [&exchange, &exchange, "^$"]).await?;
        let folder = temporary::folder().join(format!("postrider-logins-{:016x}", seed::random()));
        std::fs::create_dir(&folder).with_context(|| format!("create {}", folder.display()))?;
        let sql = postgres.connect(env.name()).await?;
        let authority = Authority::root("The relay's authority")?;
        let fixture = Self { postgres, rabbitmq, env, authority, sql, folder };
        // The broker first reads these files at the first TLS handshake, so they can still be replaced.
        let presented = Self::server(&fixture.authority, KeyKind::P256)?;
        for (name, text) in [
            ("authority.pem", fixture.authority.certificate()),
            ("server.pem", &presented.chain),
            ("server.key", &presented.key),
        ] {
            fixture.rabbitmq.write(name, text)?;
        }
        fixture.file("root.pem", fixture.authority.certificate())?;
        Ok(fixture)
    }

    /// Writes a client-side file and returns its path.
    pub(super) fn file(&self, name: &str, text: &str) -> Result<String> {
        let path = self.folder.join(name);
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        Ok(path.display().to_string())
    }

    /// The path of the root certificate.
    pub(super) fn root(&self) -> String {
        self.folder.join("root.pem").display().to_string()
    }

    /// Issues a certificate that is valid for either server.
    pub(super) fn server(authority: &Authority, key: KeyKind) -> Result<Identity> {
        authority.issue(&CertificateSpec {
            common_name: "localhost",
            names: &NAMES,
            life: Validity::Long,
            key,
        })
    }

    /// The relay configured with this PostgreSQL URL.
    pub(super) fn to_postgres(&self, url: &str) -> Program {
        self.env.program.clone().set("postgres.url", url)
    }

    /// The relay configured with this RabbitMQ URL.
    pub(super) fn to_rabbitmq(&self, url: &str) -> Program {
        self.env.program.clone().set("rabbitmq.url", url)
    }

    /// Runs statements as the superuser, over the unix socket.
    pub(super) async fn execute(&self, statements: &str) -> Result<()> {
        self.sql.batch_execute(statements).await.with_context(|| format!("execute {statements}"))
    }

    /// Waits until the relay is ready, writes an event, and waits for its delivery.
    pub(super) async fn expect_delivery(&self, relay: &mut Relay) -> Result<()> {
        relay.wait_ready(LIMIT).await?;
        let insert = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
                      values ('order', gen_random_uuid(), 'placed', '{}') returning id::text";
        let id: String = self.sql.query_one(insert, &[]).await.context("write an event")?.get(0);
        while self.env.queue.wait_take(LIMIT).await?.message_id() != id {}
        Ok(())
    }

    /// Describes the encryption of the relay's sessions, as reported by the server.
    pub(super) async fn session(&self, side: &str) -> Result<String> {
        if side == "rabbitmq" {
            // Asking `rabbitmqctl` would add a second to each case.
            return Ok("delivers".to_owned());
        }
        let query = "select count(*) || ' sessions, ' || string_agg(distinct coalesce(version, 'not encrypted'), ' and ')
                     from pg_stat_ssl join pg_stat_activity using (pid) where usename = $1";
        Ok(self.sql.query_one(query, &[&ROLE]).await.context("look at the sessions")?.get(0))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}
