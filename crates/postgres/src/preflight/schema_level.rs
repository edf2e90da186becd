//! Tells which release last upgraded the schema `postrider`.
//!
//! The binary must work on an older schema until `init` has run, and `init` can run at any time. Read the level again
//! for each command or transaction.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::checks::not_set_up;
use crate::preflight::source_kind::has_own_table;

/// The value of `postrider.schema_version()`, or its equivalent for a schema without that function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SchemaLevel(pub(crate) i32);

impl SchemaLevel {
    /// Adds checkpoints, backfills and the column `further`.
    pub(crate) const ROUTES: Self = Self(2);
    /// Release 0.1.0 adds the column `outbox_id`.
    pub(crate) const OUTBOX_IDS: Self = Self(5);
    /// Release 0.2.0 adds waiting and scheduled rows, cancellations, `cause` and `acknowledged_lsn`.
    pub(crate) const SCHEDULING: Self = Self(7);
    /// Release 0.3.0 adds timers, `postrider.cancel_stored` and the column `resume`.
    pub(crate) const TIMERS: Self = Self(8);
    /// Release 0.4.0 adds `postrider.decide`, and the columns `last_decision` and `decisions_seen`.
    pub(crate) const DECISIONS: Self = Self(9);
    /// Release 0.8.0 adds `postrider.receipt` and the column `row_key`.
    pub(crate) const RECEIPTS: Self = Self(12);

    /// An SQL expression for the level. It reads only the catalog, so it needs no privilege.
    pub(crate) const SQL: &str = "greatest(0,
      (select substring(prosrc from '[0-9]+')::integer from pg_proc
       where proname = 'schema_version' and pronamespace = to_regnamespace('postrider') limit 1),
      (select max(case attname when 'further' then 2 when 'outbox_id' then 5 when 'cause' then 7 end) from pg_attribute
       where attrelid = (select oid from pg_class where relname = 'quarantine' and relnamespace = to_regnamespace('postrider'))))";

    pub(crate) async fn read(admin: &Admin) -> Result<Self, Error> {
        let statement = format!("select {}", Self::SQL);
        Ok(Self(admin.query("check the schema", Operation::Operate, &statement, &[]).await?[0].get(0)))
    }

    /// Returns `sql`, or NULL if the objects that it names were added at the later level `since`.
    pub(crate) fn or_null(self, since: Self, sql: &str) -> &str {
        if self >= since { sql } else { "null" }
    }

    /// Fails if the schema is below this level.
    pub(crate) async fn require(self, admin: &Admin) -> Result<(), Error> {
        if Self::read(admin).await? >= self {
            return Ok(());
        }
        require_set_up(admin).await?;
        let (what, why) =
            ("the schema postrider is missing or outdated", format!("this command needs version {}", self.0));
        Err(FatalProblem::new(Reason::NoSchema, what, why).fix("postrider init").into())
    }
}

/// Fails unless the schema has the objects for waiting and scheduled events.
pub async fn require_current_schema(admin: &Admin) -> Result<(), Error> {
    SchemaLevel::SCHEDULING.require(admin).await
}

/// Fails if the database has neither the relays' records nor a quarantine.
pub async fn require_set_up(admin: &Admin) -> Result<(), Error> {
    if has_own_table(admin, "relay").await? || has_own_table(admin, "quarantine").await? {
        return Ok(());
    }
    Err(not_set_up(&admin.0.server.database).into())
}
