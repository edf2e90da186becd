//! Reads receipts in batches, and deletes or postpones them.

use std::collections::BTreeMap;
use std::time::Instant;

use postrider_relay::{Lsn, RowKey};
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::acknowledged::Acknowledged;
use super::outcome::{DropCause, Outcome};
use super::receipts::{BATCH, READ, WRITE};
use crate::connect::admin::Admin;
use crate::connect::client::{Parameter, text_parameters};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::prune::retry::{STATEMENT_LIMIT, retry_while_locked};

/// Where the untried receipts begin. While a snapshot is held, a search from the start would read all deleted ones again.
#[derive(Default)]
pub(super) struct Cursor {
    pub(super) start: Lsn,
    rewound_at: Option<Instant>,
}

impl Cursor {
    /// Goes back to the receipts of stored events, which have earlier positions. The more that may cost, the more rarely it is done.
    pub(super) async fn rewind(&mut self, admin: &Admin, slot: &str) -> Result<(), Error> {
        let seconds = self.rewound_at.get_or_insert_with(Instant::now).elapsed().as_secs().to_string();
        let rows =
            retry_while_locked(admin, READ, include_str!("queue/first.sql"), &[slot, &seconds]).await?;
        if let Some(row) = rows.first() {
            self.start = commit_lsn(row).map_or(self.start, |first| first.min(self.start));
            self.rewound_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Whether any receipt is untried or due.
    pub(super) async fn has_receipts(&mut self, admin: &Admin, slot: &str) -> Result<bool, Error> {
        self.rewind(admin, slot).await?;
        let parameters = [slot, &self.start.to_string()];
        Ok(!retry_while_locked(admin, READ, include_str!("queue/any.sql"), &parameters).await?.is_empty())
    }

    /// Reads receipts that have not been tried.
    pub(super) async fn read(
        &self,
        admin: &Admin,
        slot: &str,
        acknowledged: Acknowledged,
    ) -> Result<Batch, Error> {
        let (lsn, done) =
            acknowledged.backfill.map(|(lsn, done)| (lsn.to_string(), done.to_string())).unzip();
        let [below, start] = [acknowledged.below, self.start].map(|lsn| Some(lsn.to_string()));
        let values = [Some(slot.to_owned()), below, lsn, done, Some(BATCH.to_string()), start];
        let (statement, parameters) = (include_str!("queue/new.sql"), text_parameters(&values));
        admin
            .query_within(READ, Operation::Relay, STATEMENT_LIMIT, statement, &parameters)
            .await
            .map(Batch::new)
    }

    /// Passes a result of [`Self::read`] that has been settled.
    pub(super) fn advance(&mut self, batch: &Batch, acknowledged: Acknowledged) {
        let end = acknowledged.complete_below();
        self.start = batch.rows.get(BATCH - 1).and_then(commit_lsn).map_or(end, |last| last.min(end));
    }
}

fn commit_lsn(row: &Row) -> Option<Lsn> {
    row.get::<_, Option<PgLsn>>("commit_lsn").map(|lsn| Lsn(lsn.into()))
}

/// Why a receipt needs another attempt. Each class is read separately, so that healthy rows do not queue behind failing ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// It had to wait, or has not had its turn.
    Waiting,
    Failed,
}

/// Up to [`BATCH`] receipts.
pub(super) struct Batch {
    rows: Vec<Row>,
    /// The key of each receipt, or `None` if it is malformed.
    pub(super) keys: Vec<Option<RowKey>>,
}

impl Batch {
    fn new(rows: Vec<Row>) -> Self {
        Self { keys: rows.iter().map(|row| serde_json::from_str(row.get("row_key")).ok()).collect(), rows }
    }

    /// Reads receipts of one class that are due for another attempt. This may have to skip all due ones of the other class.
    pub(super) async fn due(admin: &Admin, slot: &str, class: Retry) -> Result<Self, Error> {
        let has_failed = (class == Retry::Failed).to_string();
        let parameters = [slot, &BATCH.to_string(), &has_failed];
        retry_while_locked(admin, READ, include_str!("queue/due.sql"), &parameters).await.map(Self::new)
    }

    /// Deletes or postpones each receipt according to its element of `outcomes`, and reports those that are dropped.
    pub(super) async fn settle(
        &self,
        admin: &Admin,
        slot: &str,
        outcomes: &mut [Outcome],
    ) -> Result<(), Error> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let (mut dropped, mut left_out) = (BTreeMap::<_, u64>::new(), Vec::<&RowKey>::new());
        for (at, outcome) in outcomes.iter_mut().enumerate() {
            if *outcome == Outcome::Unlisted && self.rows[at].get("is_old") {
                *outcome = Outcome::Dropped(DropCause::UnlistedTable);
            }
            if let Outcome::Dropped(cause) = *outcome {
                let table = self.keys[at].as_ref().map_or("the outbox", |key| &key.table);
                *dropped.entry((cause, table)).or_default() += 1;
                left_out.extend(self.keys[at].as_ref().filter(|key| key.hash.is_some()));
            }
        }
        for ((cause, table), rows) in dropped {
            cause.report(admin, slot, table, rows).await?;
        }
        if !left_out.is_empty() {
            let keys = serde_json::json!(left_out).to_string();
            retry_while_locked(admin, WRITE, include_str!("queue/withdraw.sql"), &[slot, &keys]).await?;
        }
        let [places, ids] =
            ["place", "id"].map(|name| self.rows.iter().map(|row| row.get(name)).collect::<Vec<&str>>());
        let is_done: Vec<_> = outcomes.iter().map(Outcome::is_final).collect();
        let errors: Vec<_> = outcomes.iter().map(Outcome::error).collect();
        let is_postponed: Vec<_> = outcomes.iter().map(|outcome| *outcome == Outcome::Postponed).collect();
        let parameters: [Parameter<'_>; 5] = [
            (&places, Type::TEXT_ARRAY),
            (&ids, Type::TEXT_ARRAY),
            (&is_done, Type::BOOL_ARRAY),
            (&errors, Type::TEXT_ARRAY),
            (&is_postponed, Type::BOOL_ARRAY),
        ];
        let statement = include_str!("queue/settle.sql");
        admin.query_within(WRITE, Operation::Relay, STATEMENT_LIMIT, statement, &parameters).await.map(drop)
    }
}
