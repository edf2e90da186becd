//! Reads and writes `postrider.receipt`.

use postrider_relay::internal::{RowKey, SentRow};
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::acknowledged::Acknowledged;
use super::row::key::has_receipts;
use super::selection::record_lost_receipts;
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::{Parameter, text_parameters};
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::preflight;
use crate::prune::retry::{STATEMENT_LIMIT, retry_while_locked};
use crate::sql::position;
use crate::sql::target::RelayTarget;

const READ: &str = "read postrider.receipt";
const WRITE: &str = "write to postrider.receipt";

/// The rows that one transaction marks, so that their locks are short.
pub(super) const BATCH: usize = 1000;

/// The most receipts that a relay keeps, which take a few gigabytes. Beyond that, the oldest are deleted and their rows stay.
pub(super) const RECEIPTS_MAX: u64 = 10_000_000;

/// What has become of a receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The row is marked or gone, or the receipt does not apply to it.
    Done,
    /// A relay may still need the row.
    Waiting,
    /// The table is not in `outbox.table`, as during a deployment that adds, renames or removes it.
    Unlisted,
    Failed(String),
}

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
        let rows = admin.query(READ, Operation::Operate, include_str!("receipts/count.sql"), &[slot]).await?;
        Ok(rows.first().map(Self::from_row))
    }

    /// Counts the rows that have a receipt, and applies [`RECEIPTS_MAX`].
    pub(super) async fn count_and_trim(admin: &Admin, slot: &str) -> Result<Self, Error> {
        let row =
            retry_while_locked(admin, READ, include_str!("receipts/count.sql"), &[slot]).await?.remove(0);
        let excess = row.get::<_, i64>("receipts").cast_unsigned().saturating_sub(RECEIPTS_MAX);
        if excess > 0 {
            record_lost_receipts(admin, slot).await?;
            retry_while_locked(admin, WRITE, include_str!("receipts/trim.sql"), &[slot, &excess.to_string()])
                .await?;
            tracing::warn!(
                rows = excess,
                "too many rows wait for their mark, so the oldest will stay unmarked"
            );
        }
        Ok(Self::from_row(&row))
    }

    fn from_row(row: &Row) -> Self {
        Self { rows: row.get::<_, i64>("rows").cast_unsigned(), error: row.get("error") }
    }
}

/// Whether the schema and the role's privileges allow a relay to keep receipts.
pub async fn keeps_receipts(admin: &Admin) -> Result<bool, Error> {
    has_receipts(admin, "select,insert,update,delete").await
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
    if keeps_receipts(admin).await? {
        let Acknowledged { below, backfill } = Acknowledged::read(admin, target).await?;
        let (lsn, done) = backfill.unwrap_or((below, 0));
        let parameters = [target.slot(), &below.to_string(), &lsn.to_string(), &done.to_string()];
        retry_while_locked(admin, WRITE, include_str!("receipts/delete_unacknowledged.sql"), &parameters)
            .await?;
    }
    Ok(())
}

/// Whether any receipt is untried or due.
pub(super) async fn are_waiting(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let any = "select from postrider.receipt where slot = $1 and retry_at <= now() order by retry_at limit 1";
    Ok(!retry_while_locked(admin, READ, any, &[slot]).await?.is_empty())
}

pub(super) async fn make_due(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let polling_end = preflight::inspect(admin, target).await?.poller().map(|poller| poller.end.to_string());
    let parameters = [target.slot(), polling_end.as_deref().unwrap_or_default()];
    retry_while_locked(admin, WRITE, include_str!("receipts/make_due.sql"), &parameters).await.map(drop)
}

/// Up to [`BATCH`] receipts.
pub(super) struct Batch(Vec<Row>);

impl Batch {
    /// Reads receipts that have not been tried.
    pub(super) async fn untried(
        admin: &Admin,
        slot: &str,
        acknowledged: Acknowledged,
    ) -> Result<Self, Error> {
        let (lsn, done) =
            acknowledged.backfill.map(|(lsn, done)| (lsn.to_string(), done.to_string())).unzip();
        let values =
            [Some(slot.to_owned()), Some(acknowledged.below.to_string()), lsn, done, Some(BATCH.to_string())];
        let statement = include_str!("receipts/new.sql");
        admin
            .query_within(READ, Operation::Relay, STATEMENT_LIMIT, statement, &text_parameters(&values))
            .await
            .map(Self)
    }

    /// Reads receipts that are due for another attempt.
    pub(super) async fn due(admin: &Admin, slot: &str) -> Result<Self, Error> {
        retry_while_locked(admin, READ, include_str!("receipts/due.sql"), &[slot, &BATCH.to_string()])
            .await
            .map(Self)
    }

    /// The key of each receipt, or `None` if it is malformed.
    pub(super) fn keys(&self) -> Vec<Option<RowKey>> {
        self.0.iter().map(|row| serde_json::from_str(row.get("row_key")).ok()).collect()
    }

    /// Deletes or postpones each receipt, according to its element of `outcomes`.
    pub(super) async fn settle(&self, admin: &Admin, outcomes: &[Outcome]) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let [places, ids] =
            ["place", "id"].map(|name| self.0.iter().map(|row| row.get(name)).collect::<Vec<&str>>());
        let is_done = |(outcome, row): (&Outcome, &Row)| {
            *outcome == Outcome::Done || *outcome == Outcome::Unlisted && row.get("is_old")
        };
        let is_done: Vec<_> = outcomes.iter().zip(&self.0).map(is_done).collect();
        let errors: Vec<_> = outcomes.iter().map(Outcome::error).collect();
        let parameters: [Parameter<'_>; 4] = [
            (&places, Type::TEXT_ARRAY),
            (&ids, Type::TEXT_ARRAY),
            (&is_done, Type::BOOL_ARRAY),
            (&errors, Type::TEXT_ARRAY),
        ];
        admin
            .query_within(
                WRITE,
                Operation::Relay,
                STATEMENT_LIMIT,
                include_str!("receipts/settle.sql"),
                &parameters,
            )
            .await
            .map(drop)
    }
}

impl Outcome {
    pub(super) fn error(&self) -> Option<&str> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }
}
