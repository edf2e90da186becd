//! Refuses a schema that is too old for this release.
//!
//! An upgrade restarts the relays before it runs `init`, so the oldest supported version is never newer than that of the
//! previous release. Only `init` and the inspection of `doctor` and `status` read an older schema.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::source_kind::has_own_table;

/// The fix for a schema that is missing or too old.
pub(crate) const INIT: &str = "postrider init";
const WHAT: &str = "check the schema";

/// The `postrider.schema_version()` of release 0.11.0.
const OLDEST_VERSION: u32 = 14;
/// The `postrider.inbox_schema_version()` of that release.
const OLDEST_INBOX_VERSION: u32 = 11;

/// An SQL condition that holds if `sql/coverage.sql` is installed. It needs no privilege.
pub(crate) const HAS_COVERAGE: &str = "exists (select from pg_proc
    where proname = 'delivered_below' and pronamespace = to_regnamespace('postrider'))";

/// An SQL condition that holds if the relay and the commands can use the schema. The version is in `sql/schema.sql`, which a
/// migration tool may have applied without `sql/coverage.sql`.
pub(crate) fn is_supported_sql() -> String {
    format!("{} and {HAS_COVERAGE}", has_version("schema_version", OLDEST_VERSION))
}

/// An SQL condition that holds if `function` exists and returns at least `oldest`. Reading its body needs no privilege.
fn has_version(function: &str, oldest: u32) -> String {
    format!(
        "exists (select from pg_proc where proname = '{function}' and pronamespace = to_regnamespace('postrider')
           and case when proname = '{function}' then substring(prosrc from '[0-9]+')::integer >= {oldest} end)"
    )
}

/// The problem of a database in which `init` has not run.
pub(crate) fn not_set_up(database: &str) -> FatalProblem {
    let what = format!("the database {database} is not set up for a relay");
    FatalProblem::new(Reason::NoSchema, what, "it lacks Postrider's tables").fix(INIT)
}

/// The problem of a schema for which [`is_supported_sql`] is false.
pub(crate) fn unsupported() -> FatalProblem {
    let what = "the schema postrider is incomplete, or older than that of release 0.11.0";
    let why =
        "a plain init upgrades it and keeps all events; first stop every relay of a release before 0.11.0";
    FatalProblem::new(Reason::NoSchema, what, why).fix(INIT)
}

/// Fails if the database has a schema for relays that this release cannot use.
pub async fn require_supported_schema(admin: &Admin) -> Result<(), Error> {
    if holds(admin, &is_supported_sql()).await? || !is_set_up(admin).await? {
        return Ok(());
    }
    Err(unsupported().into())
}

/// Fails if the database has neither the relays' records nor a quarantine.
pub async fn require_set_up(admin: &Admin) -> Result<(), Error> {
    if is_set_up(admin).await? { Ok(()) } else { Err(not_set_up(&admin.0.server.database).into()) }
}

/// Returns whether the database has an inbox. Fails if it has one that this release cannot use.
pub async fn has_inbox(admin: &Admin) -> Result<bool, Error> {
    if !has_own_table(admin, "inbox").await? {
        return Ok(false);
    }
    if holds(admin, &has_version("inbox_schema_version", OLDEST_INBOX_VERSION)).await? {
        return Ok(true);
    }
    let what =
        format!("the inbox in the database {} is older than that of release 0.7.0", admin.0.server.database);
    let why = "the fix, with postgres.url set to that database, upgrades it and keeps all messages";
    Err(FatalProblem::new(Reason::NoSchema, what, why).fix("postrider init --inbox").into())
}

async fn is_set_up(admin: &Admin) -> Result<bool, Error> {
    Ok(has_own_table(admin, "relay").await? || has_own_table(admin, "quarantine").await?)
}

async fn holds(admin: &Admin, condition: &str) -> Result<bool, Error> {
    admin.exists(WHAT, Operation::Operate, &format!("select where {condition}"), &[]).await
}
