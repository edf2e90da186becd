//! Connection details of a server pair, which can be passed to other processes in a file.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::servers::postgres::{SUPERUSER, SUPERUSER_PASSWORD};
use crate::servers::rabbitmq::ctl::Ctl;
use crate::servers::url;

/// The ports and the administration tool of a PostgreSQL and RabbitMQ pair.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// Postgres' port on 127.0.0.1.
    pub postgres_port: u16,
    /// RabbitMQ's AMQP port on 127.0.0.1.
    pub rabbitmq_port: u16,
    /// RabbitMQ's command-line tool.
    pub ctl: Ctl,
}

impl Addresses {
    /// The URL of `database` for the superuser.
    pub fn admin_url(&self, database: &str) -> String {
        url::postgres(SUPERUSER, SUPERUSER_PASSWORD, self.postgres_port, database)
    }

    /// The broker's URL of `vhost` for `user`.
    pub fn amqp_url(&self, user: &str, password: &str, vhost: &str) -> String {
        url::rabbitmq("amqp", user, password, "127.0.0.1", self.rabbitmq_port, vhost)
    }

    /// Saves the addresses. Other processes find the file through [`crate::servers::pair::SHARED`].
    pub fn write(&self, path: &Path) -> Result<()> {
        let text = json!({
            "postgres_port": self.postgres_port,
            "rabbitmq_port": self.rabbitmq_port,
            "ctl": self.ctl.to_json(),
        });
        std::fs::write(path, text.to_string()).with_context(|| format!("write {}", path.display()))
    }

    /// Loads a file saved by [`Self::write`].
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let found: Value =
            serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))?;
        let port = |key: &str| {
            let number = found[key].as_u64().and_then(|number| u16::try_from(number).ok());
            number.with_context(|| format!("read {key} of {}", path.display()))
        };
        Ok(Self {
            postgres_port: port("postgres_port")?,
            rabbitmq_port: port("rabbitmq_port")?,
            ctl: Ctl::from_json(&found["ctl"]).with_context(|| format!("read {}", path.display()))?,
        })
    }
}
