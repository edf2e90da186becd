//! Isolates tests on shared servers by giving each its own database and unique names.

use anyhow::Result;

use crate::process::seed;
use crate::servers::addresses::Addresses;
use crate::servers::pair::{self, Pair};
use crate::servers::postgres::sql::Sql;
use crate::servers::rabbitmq::GUEST;
use crate::servers::rabbitmq::ctl::Ctl;
use crate::servers::roles::Roles;
use crate::servers::{database, url};

/// Leaves room for suffixes within PostgreSQL's 63-byte identifier limit.
const NAME_MAX: usize = 40;

/// A test's database and unique name. They exist until the servers are removed.
#[derive(Clone, Debug)]
pub struct Scope {
    name: String,
    vhost: String,
    addresses: Addresses,
    roles: Roles,
}

impl Scope {
    /// Creates a scope on the shared servers. `test` becomes part of its name.
    pub async fn shared(test: &str) -> Result<Self> {
        Self::create(pair::shared().await?.clone(), test).await
    }

    /// Like [`Self::with_schema`], on the shared servers.
    pub async fn shared_with_schema(test: &str, schema: &str) -> Result<Self> {
        Self::with_schema(pair::shared().await?.clone(), test, schema).await
    }

    /// Creates a scope on the given servers.
    pub async fn create(addresses: Addresses, test: &str) -> Result<Self> {
        Self::with_schema(addresses, test, "").await
    }

    /// Like [`Self::create`], with the objects of the script `schema`. It runs only once on each server, in a template.
    pub async fn with_schema(addresses: Addresses, test: &str, schema: &str) -> Result<Self> {
        let name = unique_name(test);
        let roles = Box::pin(database::create(&addresses, &name, schema)).await?;
        Ok(Self { name, vhost: "/".to_owned(), addresses, roles })
    }

    /// The database name. It contains only `a-z`, `0-9` and `_`, so it is also valid for slots, roles,
    /// exchanges and queues.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The names of Postrider's roles in the database.
    pub fn roles(&self) -> &Roles {
        &self.roles
    }

    /// Turns on `postrider.shared_roles`, so that the database gets the standard roles even if another one uses them.
    pub async fn share_roles(&mut self) -> Result<()> {
        let share = format!("alter database {} set postrider.shared_roles = on", self.name);
        self.connect().await?.batch_execute(&share).await?;
        self.roles = Roles::standard();
        Ok(())
    }

    /// The same names on another PostgreSQL server, such as a promoted standby.
    #[must_use]
    pub fn on_postgres_port(&self, postgres_port: u16) -> Self {
        Self { addresses: Addresses { postgres_port, ..self.addresses.clone() }, ..self.clone() }
    }

    /// The same names in a cluster into which the database has been restored without its roles.
    pub async fn restored_on(&self, postgres_port: u16) -> Result<Self> {
        let moved = self.on_postgres_port(postgres_port);
        Ok(Self { roles: Roles::of(&moved.connect().await?, &self.name).await?, ..moved })
    }

    /// The unique name with a suffix.
    pub fn named(&self, suffix: &str) -> String {
        format!("{}_{suffix}", self.name)
    }

    /// The superuser's URL of the database.
    pub fn admin_url(&self) -> String {
        self.addresses.admin_url(&self.name)
    }

    /// A role's URL of the database.
    pub fn postgres_url(&self, user: &str, password: &str) -> String {
        url::postgres(user, password, self.addresses.postgres_port, &self.name)
    }

    /// A superuser's connection to the database.
    pub async fn connect(&self) -> Result<Sql> {
        Sql::connect(&self.admin_url()).await
    }

    /// The broker URL. The vhost is `/` unless [`Self::take_vhost`] was called.
    pub fn amqp_url(&self) -> String {
        self.addresses.amqp_url(GUEST, GUEST, &self.vhost)
    }

    /// The broker URL for another user.
    pub fn amqp_url_for(&self, user: &str, password: &str) -> String {
        self.addresses.amqp_url(user, password, &self.vhost)
    }

    /// The vhost.
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    /// Creates a private vhost for tests that need fixed exchange or queue names. This costs about a second
    /// of CPU.
    pub async fn take_vhost(&mut self) -> Result<()> {
        self.ctl().add_vhost(&self.name).await?;
        self.ctl().set_permissions(&self.name, GUEST, [".*", ".*", ".*"]).await?;
        self.vhost.clone_from(&self.name);
        Ok(())
    }

    /// The broker's command-line tool.
    pub fn ctl(&self) -> &Ctl {
        &self.addresses.ctl
    }

    /// The connection details of both servers.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }
}

impl Pair {
    /// A database and names for a test on this pair.
    pub async fn scope(&self, test: &str) -> Result<Scope> {
        Scope::create(self.addresses(), test).await
    }
}

/// Converts `test` to a valid slot name with a random suffix.
fn unique_name(test: &str) -> String {
    let letters = test
        .chars()
        .map(|letter| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '_' });
    let readable: String = letters.take(NAME_MAX - 13).collect();
    format!("t_{readable}_{:010x}", seed::random() & 0xFF_FFFF_FFFF)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_readable_unique_and_short() {
        let [one, other] =
            [(), ()].map(|()| unique_name("Orders: arrive, in order, at whatever length this test has"));
        assert_ne!(one, other);
        assert!(one.starts_with("t_orders__arrive__in_"), "{one}");
        assert_eq!(one.len(), NAME_MAX);
        assert!(one.bytes().all(|letter| matches!(letter, b'a'..=b'z' | b'0'..=b'9' | b'_')), "{one}");
    }
}
