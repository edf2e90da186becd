//! Writes, counts and deletes the rows of `postrider.receipt`.

use postrider_relay::{Lsn, SentRow};
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::acknowledged::Acknowledged;
use super::outcome::DropCause;
use super::row::key::has_receipts;
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::prune::retry::retry_while_locked;
use crate::sql::position;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

pub(super) const READ: &str = "read postrider.receipt";
pub(super) const WRITE: &str = "write to postrider.receipt";

/// The rows that one transaction marks, so that their locks are short.
pub(super) const BATCH: usize = 1000;

/// The most receipts that a relay keeps, which take a few gigabytes. Beyond that, the oldest are deleted and their rows stay.
pub(super) const RECEIPTS_MAX: u64 = 10_000_000;

/// The rows that are not marked yet, although their events are delivered or given up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmarked {
    /// Their number.
    pub rows: u64,
    /// Why one of them could not be marked.
    pub error: Option<String>,
}

impl Unmarked {
    /// Counts the rows that have a receipt. Returns `None` if the role cannot read receipts.
    pub async fn read(admin: &Admin, slot: &str) -> Result<Option<Self>, Error> {
        if !has_receipts(admin, "select").await? {
            return Ok(None);
        }
        let rows =
            admin.query(READ, Operation::Operate, include_str!("receipts/count.sql"), &[slot, "0/0"]).await?;
        Ok(rows.first().map(Self::from_row))
    }

    /// Counts the rows that have a receipt, and applies [`RECEIPTS_MAX`]. The untried receipts begin at `start`. Also returns
    /// the number of receipts that were deleted.
    pub(super) async fn count_and_trim(admin: &Admin, slot: &str, start: Lsn) -> Result<(Self, u64), Error> {
        let row =
            retry_while_locked(admin, READ, include_str!("receipts/count.sql"), &[slot, &start.to_string()])
                .await?
                .remove(0);
        let excess = row.get::<_, i64>("receipts").cast_unsigned().saturating_sub(RECEIPTS_MAX);
        if excess > 0 {
            DropCause::TooMany.report(admin, slot, "the outbox", excess).await?;
            retry_while_locked(admin, WRITE, include_str!("receipts/trim.sql"), &[slot, &excess.to_string()])
                .await?;
        }
        Ok((Self::from_row(&row), excess))
    }

    fn from_row(row: &Row) -> Self {
        Self { rows: row.get::<_, i64>("rows").cast_unsigned(), error: row.get("error") }
    }
}

/// Fails unless the role can keep receipts.
pub async fn require_receipts(admin: &Admin) -> Result<(), Error> {
    if has_receipts(admin, "select,insert,update,delete").await? {
        return Ok(());
    }
    let what = "the relay cannot use the table postrider.receipt";
    if !preflight::has_own_table(admin, "receipt").await? {
        return Err(FatalProblem::new(Reason::NoSchema, what, "it does not exist")
            .fix("postrider init")
            .into());
    }
    let role = quoted(admin.query(READ, Operation::Relay, "select current_user::text", &[]).await?[0].get(0));
    let problem = FatalProblem::new(Reason::Rights, what, format!("role {role} lacks a privilege on it"));
    Err(problem.fix(format!("grant select, insert, update, delete on postrider.receipt to {role}")).into())
}

/// Writes a receipt for each row. Repeating the call does no harm.
pub async fn write_receipts(admin: &Admin, slot: &str, rows: &[SentRow]) -> Result<(), Error> {
    for rows in rows.chunks(5 * BATCH) {
        let (lsns, indexes): (Vec<_>, Vec<_>) = rows.iter().map(|row| position::of(row.position)).unzip();
        let keys: Vec<&str> = rows.iter().map(|row| &*row.key).collect();
        let parameters: [Parameter<'_>; 4] = [
            (&slot, Type::TEXT),
            (&lsns, Type::PG_LSN_ARRAY),
            (&indexes, Type::INT8_ARRAY),
            (&keys, Type::TEXT_ARRAY),
        ];
        admin
            .query_within(
                WRITE,
                Operation::Relay,
                QUERY_TIMEOUT,
                include_str!("receipts/insert.sql"),
                &parameters,
            )
            .await?;
    }
    Ok(())
}

/// Deletes the receipts of a relay that is no longer recorded.
pub async fn delete_orphaned_receipts(admin: &Admin, slot: &str) -> Result<(), Error> {
    if has_receipts(admin, "select,delete").await? {
        let delete = "delete from postrider.receipt where slot = $1 and not exists (select from postrider.relay where slot = $1)";
        match retry_while_locked(admin, WRITE, delete, &[slot]).await {
            // The relay was not removed, but `init` is about to restore a dropped `postrider.relay`.
            Err(Error::Stop(problem)) if problem.reason == Reason::NoSchema => {}
            result => drop(result?),
        }
    }
    Ok(())
}

/// Deletes the receipts of the events that a stopped relay will read again.
pub async fn delete_unacknowledged_receipts(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    require_receipts(admin).await?;
    let Acknowledged { below, backfill } = Acknowledged::read(admin, target).await?;
    let (lsn, done) = backfill.unwrap_or((below, 0));
    let parameters = [target.slot(), &below.to_string(), &lsn.to_string(), &done.to_string()];
    retry_while_locked(admin, WRITE, include_str!("receipts/delete_unacknowledged.sql"), &parameters)
        .await
        .map(drop)
}

pub(super) async fn make_due(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let polling_end = preflight::inspect(admin, target).await?.poller().map(|poller| poller.end.to_string());
    let parameters = [target.slot(), polling_end.as_deref().unwrap_or_default()];
    retry_while_locked(admin, WRITE, include_str!("receipts/make_due.sql"), &parameters).await.map(drop)
}
