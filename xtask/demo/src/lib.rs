//! Sets up the demo's servers, schema, roles and queue. `cargo xtask picture` uses the same set-up.

use std::path::Path;

use anyhow::{Context as _, Result};
use testenv::compose::Compose;
use testenv::consumer::{Queue, QueueKind};
use testenv::install::Servers;
use testenv::relay::{Program, Relay};
use testenv::writer::create_shop;
use testenv::{Addresses, LIMIT, Pair, PostgresOptions, RabbitMqOptions, Source, Sql};

/// The demo uses the relay's default slot and exchange names.
pub const SLOT: &str = "postrider";
const EXCHANGE: &str = "postrider";
const DATABASE: &str = "shop";
const ROLES: &str = include_str!("../../../sql/roles.sql");

/// The shop connects as an unprivileged role that may write events.
const SHOP_ROLE: &str = "
    create role shop login password 'shop' in role postrider_writer;
    grant usage on schema shop to shop;
    grant select, insert, update on all tables in schema shop to shop;
    grant usage on all sequences in schema shop to shop;
    alter role postrider_relay password 'relay';
";

/// The demo's servers and configuration. Dropping it stops the servers.
pub struct Fixture {
    /// The relay's binary and configuration.
    pub program: Program,
    /// A queue that receives every event.
    pub queue: Queue,
    /// The database URL for the shop's role.
    pub shop_url: String,
    /// Where the relay reads events from.
    pub source: Source,
    admin_url: String,
    _servers: Running,
}

enum Running {
    Installed { _pair: Box<Pair> },
    Compose { _project: Compose },
}

impl Fixture {
    /// Starts the servers, runs `postrider init`, and creates the roles and a queue.
    pub async fn new(binary: &Path, servers: Servers, source: Source) -> Result<Self> {
        eprintln!("servers: starting a private Postgres and a private RabbitMQ");
        let (servers, addresses) = match servers {
            Servers::Installed => {
                let pair =
                    Pair::start(PostgresOptions::for_source(source), RabbitMqOptions::default()).await?;
                let addresses = pair.addresses();
                (Running::Installed { _pair: Box::new(pair) }, addresses)
            }
            Servers::Compose => {
                let project = Compose::up()?;
                let addresses = project.addresses();
                (Running::Compose { _project: project }, addresses)
            }
        };
        let sql = Sql::connect(&addresses.admin_url("postgres")).await?;
        sql.batch_execute(&format!("create database {DATABASE}"))
            .await
            .context("create the shop's database")?;
        let amqp_url = addresses.amqp_url("guest", "guest", "/");
        let queue = Queue::bound(&amqp_url, "orders", QueueKind::Quorum, EXCHANGE).await?;
        let fixture = Self {
            program: Program::new(binary)
                .set("postgres.url", url(&addresses, "postrider_relay", "relay"))
                .set("rabbitmq.url", &amqp_url),
            queue,
            shop_url: url(&addresses, "shop", "shop"),
            source,
            admin_url: addresses.admin_url(DATABASE),
            _servers: servers,
        };
        fixture.create_schema().await?;
        Ok(fixture)
    }

    async fn create_schema(&self) -> Result<()> {
        let init = self
            .program
            .clone()
            .set("postgres.url", &self.admin_url)
            .expect(self.source.init_arguments())
            .await?;
        for line in init.lines() {
            eprintln!("postrider init: {line}");
        }
        let sql = self.admin().await?;
        sql.batch_execute(ROLES).await.context("run sql/roles.sql")?;
        create_shop(&sql).await?;
        sql.batch_execute(SHOP_ROLE).await.context("create the shop's role")
    }

    /// Starts the relay and waits until it is ready.
    pub async fn start_relay(&self) -> Result<Relay> {
        let mut relay = self.program.run()?;
        relay.wait_ready(LIMIT).await?;
        Ok(relay)
    }

    /// A superuser's connection to the shop's database.
    pub async fn admin(&self) -> Result<Sql> {
        Sql::connect(&self.admin_url).await
    }
}

fn url(addresses: &Addresses, user: &str, password: &str) -> String {
    format!("postgres://{user}:{password}@127.0.0.1:{}/{DATABASE}", addresses.postgres_port)
}
