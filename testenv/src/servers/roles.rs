//! The names of Postrider's roles in a test's database.
//!
//! The first database of a server that needs a role gets the standard name. Each further one gets a role of its own, such as
//! `postrider_relay_of_orders`.

use anyhow::{Context as _, Result};

use crate::servers::addresses::Addresses;
use crate::servers::postgres::sql::Sql;

/// The standard name of each role, and the placeholder that stands for it in a test.
const STANDARD: [(&str, &str); 4] = [
    ("postrider_relay", "RELAY_ROLE"),
    ("postrider_writer", "WRITER_ROLE"),
    ("postrider_operator", "OPERATOR_ROLE"),
    ("postrider_consumer", "CONSUMER_ROLE"),
];

/// The roles that a database has, or will get from `init` and the SQL files.
#[derive(Clone, Debug)]
pub struct Roles([String; 4]);

impl Roles {
    pub(super) fn standard() -> Self {
        Self(STANDARD.map(|(name, _)| name.to_owned()))
    }

    /// Asks the server which standard roles only other databases use. `database` consists of `a-z`, `0-9` and `_`.
    pub async fn of(sql: &Sql, database: &str) -> Result<Self> {
        let query = "select rolname::text from pg_roles r
            join pg_shdepend on refclassid = 'pg_authid'::regclass and refobjid = r.oid
            join pg_database d on d.oid = dbid
            where rolname = any ($1::text[]) group by 1 having not bool_or(datname = $2)";
        let standard = STANDARD.map(|(name, _)| name);
        let taken = sql.query(query, &[&&standard[..], &database]).await.context("look up the roles")?;
        Ok(Self(standard.map(|name| {
            let is_taken = taken.iter().any(|row| row.get::<_, &str>(0) == name);
            if is_taken { format!("{name}_of_{database:.41}") } else { name.to_owned() }
        })))
    }

    /// Gives the standard roles to another application, so that no test's roles depend on the order of the tests.
    pub async fn reserve_standard(sql: &Sql) -> Result<()> {
        let names = STANDARD.map(|(name, _)| name);
        let create =
            names.map(|name| format!("if to_regrole('{name}') is null then create role {name}; end if;"));
        let script = format!(
            "do $$ begin
                 lock table pg_auth_members in share row exclusive mode;
                 {}
                 create schema if not exists another_application;
                 grant usage on schema another_application to {};
             end $$",
            create.concat(),
            names.join(", ")
        );
        sql.batch_execute(&script).await.context("reserve the standard roles")
    }

    /// Calls [`Self::reserve_standard`] in the database `postgres`.
    pub(super) async fn reserve_on(server: &Addresses) -> Result<()> {
        Self::reserve_standard(&Sql::connect(&server.admin_url("postgres")).await?).await
    }

    /// The relay's login.
    pub fn relay(&self) -> &str {
        &self.0[0]
    }

    /// Replaces the standard names in an example from the manual, as a reader with these roles does.
    pub fn adapt(&self, example: &str) -> String {
        let pairs = STANDARD.iter().zip(&self.0);
        pairs.fold(example.to_owned(), |text, ((standard, _), name)| text.replace(standard, name))
    }

    /// Replaces `RELAY_ROLE`, `WRITER_ROLE`, `OPERATOR_ROLE` and `CONSUMER_ROLE` with the names of these roles.
    pub fn fill(&self, text: &str) -> String {
        let pairs = STANDARD.iter().zip(&self.0);
        pairs.fold(text.to_owned(), |text, ((_, placeholder), name)| text.replace(placeholder, name))
    }
}
