//! Does what a relay does when it starts and delivers, without keeping any effect.
//!
//! The catalog checks know some obstacles and their fixes. Any other one, such as a trigger or a constraint on one of
//! Postrider's tables, appears here as the step that failed and the server's message.

use super::{Finding, FindingCode};
use crate::connect::admin::Admin;
use crate::connect::rehearsal::{SCRATCH_SLOT, require_effect};
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::preflight::relay_row;
use crate::preflight::source_kind::Source;
use crate::quarantine;
use crate::source::polling::lease::Lease;
use crate::source::wal::acknowledged;
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

/// A relay briefly opens more connections than it keeps, and should have room for at least this many.
const CONNECTIONS_ADVISED: usize = 6;

/// Returns the statement that lifts each connection limit that is reached. This process has $1 connections.
const LIMIT_REACHED: &str = "
select format('alter role %I connection limit -1', rolname) from pg_roles
where rolname = session_user and not rolsuper and rolconnlimit >= 0
  and rolconnlimit <= greatest($1::integer, (select count(*) from pg_stat_activity where usename = rolname))
union all
select format('alter database %I connection limit -1', d.datname) from pg_database d
where d.datname = current_database() and datconnlimit >= 0
  and datconnlimit <= greatest($1::integer, (select count(*) from pg_stat_activity a where a.datid = d.oid))";

/// What the relay's configuration adds to a rehearsal.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Whether `limits.spill_bytes` is set.
    pub spills: bool,
    /// The number of enabled features that use a connection of their own.
    pub feature_connections: usize,
}

/// The result of [`rehearse_delivery`].
#[derive(Debug)]
pub struct Rehearsal {
    /// The error of each step that failed.
    pub failures: Vec<Error>,
    /// A connection limit that is too low.
    pub connections: Option<Finding>,
}

/// Runs the statements of the source and of the quarantine, and opens the relay's connections. Call it only if
/// [`Admin::doctor`] has found no error.
pub async fn rehearse_delivery(
    admin: &Admin,
    target: &RelayTarget,
    workload: Workload,
) -> Result<Rehearsal, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    let (source, is_relay_active) = (inspection.source().kind(), inspection.source().is_active());
    let mut results = vec![
        admin.rehearse("record a checkpoint", checkpoint(admin, target)).await,
        match source {
            Source::Wal => admin.rehearse("check the slot", prepare_stream(admin, target)).await,
            Source::Polling => admin.rehearse("poll for events", poll(admin, target)).await,
        },
        Box::pin(quarantine::rehearsal::rehearse(admin, target, source, workload.spills)).await,
    ];
    let mut connections = None;
    // A running relay has its connections already, and must not lose the spare ones to `doctor`.
    if !is_relay_active {
        // Both sources have one for their checks and one for the quarantine. Polling has two in place of the stream.
        let needed = if source == Source::Wal { 3 } else { 4 } + workload.feature_connections;
        results.push(open_connections(admin, needed).await.map(|finding| connections = finding));
    }
    Ok(Rehearsal { failures: results.into_iter().filter_map(Result::err).collect(), connections })
}

/// Updates the relay's row, unless a running relay has locked it.
async fn checkpoint(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    const WHAT: &str = "record a checkpoint";
    let wait = include_str!("rehearsal/await_foreign_lock.sql");
    admin.query("lock the row in postrider.relay", Operation::Relay, wait, &[target.slot()]).await?;
    let lock = include_str!("rehearsal/try_lock_record.sql");
    let Some(row) = admin.query(WHAT, Operation::Relay, lock, &[target.slot()]).await?.pop() else {
        return Ok(());
    };
    let (statement, parameters) =
        (relay_row::checkpoint(admin, None), [target.slot(), row.get("xid"), "now"]);
    let rows = admin.execute_with(WHAT, Operation::Relay, &statement, &parameters).await?;
    require_effect(WHAT, "postrider.relay", rows)
}

/// Runs the statements that precede the stream. The slot itself is not opened, because a relay would find it taken.
async fn prepare_stream(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    preflight::check(admin, target, None).await?;
    source::timeline_history(admin, target).await?;
    match acknowledged::start(admin, target.slot()).await {
        // The slot is in use, and its relay has done this.
        Err(Error::Standby { .. }) => Ok(()),
        result => result.map(drop),
    }
}

async fn poll(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    source::check_captured_numbers(admin, target).await?;
    // Nothing else fires the table's row triggers if no event is pending. Delivery does not need INSERT.
    let may_insert = "select where has_table_privilege('postrider.captured', 'insert')";
    if admin.exists("poll for events", Operation::Poll, may_insert, &[]).await? {
        copy_and_delete(admin, Source::Polling).await?;
    }
    Lease::rehearse(admin, target).await
}

/// Inserts and deletes a row in the table that holds the copies of a backfill. The row takes no number from the
/// sequence, so a polling relay does not wait for this transaction.
pub(super) async fn copy_and_delete(admin: &Admin, source: Source) -> Result<(), Error> {
    let (table, statements) = match source {
        Source::Wal => (
            "postrider.existing",
            [include_str!("rehearsal/insert_existing.sql"), include_str!("rehearsal/delete_existing.sql")],
        ),
        Source::Polling => (
            "postrider.captured",
            [include_str!("rehearsal/insert_captured.sql"), include_str!("rehearsal/delete_captured.sql")],
        ),
    };
    let what = format!("write to {table}");
    for statement in statements {
        require_effect(&what, table, admin.execute(&what, Operation::Poll, statement, SCRATCH_SLOT).await?)?;
    }
    Ok(())
}

/// Opens as many connections as a relay would, counting `admin`, and closes them again.
async fn open_connections(admin: &Admin, needed: usize) -> Result<Option<Finding>, Error> {
    let mut open = vec![admin.clone()];
    let refusal = loop {
        if open.len() >= CONNECTIONS_ADVISED.max(needed + 1) {
            return Ok(None);
        }
        match admin.second_connection().await {
            Ok(connection) => open.push(connection),
            Err(error) if error.is_too_many_connections() => break error,
            Err(error) => return Err(error),
        }
    };
    let count = open.len();
    let fixes = connection_limit_fixes(admin, count).await?;
    let what = format!("connection number {} was refused: {refusal}", count + 1);
    let why = format!("the relay keeps {needed} connections open, and briefly opens more");
    let cause = FindingCode::Stop(Reason::Login);
    let finding =
        if count < needed { Finding::error(cause, what, why) } else { Finding::warning(cause, what, why) };
    Ok(Some(finding.fixes(fixes)))
}

/// The statements that lift the limits which explain a refusal while this process has `open` connections.
pub(super) async fn connection_limit_fixes(admin: &Admin, open: usize) -> Result<Vec<String>, Error> {
    let rows = admin.query("look up limits", Operation::Relay, LIMIT_REACHED, &[&open.to_string()]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
