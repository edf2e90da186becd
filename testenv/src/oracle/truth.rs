//! The oracle's ground truth: the committed events, read from PostgreSQL.

use std::collections::{HashMap, HashSet};

use anyhow::{Context as _, Result, ensure};
use tokio_postgres::Client;
use tokio_postgres::types::PgLsn;

use super::poller::polled_slots;
use super::quarantine::{Quarantine, QuarantineRow, State};
use super::schedule::Schedule;
use crate::delivery::Delivery;

/// The committed events, their quarantine rows, and the number of attempted inserts.
#[derive(Clone, Debug, Default)]
pub struct Truth {
    events: HashMap<String, Event>,
    quarantine_row: HashMap<String, QuarantineRow>,
    /// The events that have a spilled row now, and those that ever had one.
    pub(super) waiting: HashSet<String>,
    pub(super) ever_spilled: HashSet<String>,
    pub(super) schedule: Schedule,
    attempted: u64,
    pub(super) polled: bool,
    pub(super) recovered: bool,
    pub(super) has_backfills: bool,
}

/// One committed event, as the ledger or the outbox has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The outbox row's `id`.
    pub id: String,
    /// The aggregate's type.
    pub aggregate_type: String,
    /// The aggregate's id.
    pub aggregate_id: String,
    /// The event's number within its aggregate, in commit order and starting at 1.
    pub aggregate_seq: i64,
    /// The payload's bytes as Postgres prints them; `None` for SQL NULL.
    pub payload: Option<Vec<u8>>,
    /// The WAL bounds recorded by the test writer, or `None` if the event was inserted some other way.
    pub place: Option<WalBounds>,
}

/// An event's transaction, and bounds for its commit LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalBounds {
    /// The lower 32 bits of the transaction id.
    pub xid: u32,
    /// The event's index among the transaction's surviving events, from 0.
    pub index: u32,
    /// The WAL insert position when the event was written. This is a lower bound for the commit LSN.
    pub written_lsn: PgLsn,
    /// The WAL insert position when another transaction wrote the aggregate's next event. The row lock makes
    /// this an upper bound for the commit LSN.
    pub next_lsn: Option<PgLsn>,
}

impl Truth {
    /// Reads the writer's ledger table, which stays complete when outbox rows are deleted.
    pub async fn of_ledger(sql: &Client) -> Result<Self> {
        let rows = sql
            .query(
                "select id::text, aggregate_type, aggregate_id, aggregate_seq, payload, xid::text, written_lsn,
                        row_number() over (partition by xid order by n) - 1,
                        case when lead(xid) over later <> xid then lead(written_lsn) over later end
                   from shop.ledger
                 window later as (partition by aggregate_type, aggregate_id order by aggregate_seq)",
                &[],
            )
            .await
            .context("read the ledger")?;
        let mut truth = Self { polled: !polled_slots(sql).await?.is_empty(), ..Self::default() };
        truth.schedule = Schedule::read(sql).await?;
        for row in rows {
            let xid: u64 = row.get::<_, &str>(5).parse().context("read a transaction id")?;
            let place = WalBounds {
                xid: u32::try_from(xid & u64::from(u32::MAX))?,
                index: u32::try_from(row.get::<_, i64>(7))?,
                written_lsn: row.get(6),
                next_lsn: row.get(8),
            };
            truth.add(Event {
                id: row.get(0),
                aggregate_type: row.get(1),
                aggregate_id: row.get(2),
                aggregate_seq: row.get(3),
                payload: row.get::<_, Option<String>>(4).map(String::into_bytes),
                place: Some(place),
            })?;
        }
        let sequence = "select case when is_called then last_value else 0 end from shop.ledger_n_seq";
        let attempted: i64 = sql.query_one(sequence, &[]).await.context("read the ledger's sequence")?.get(0);
        truth.attempted = u64::try_from(attempted)?;
        Ok(truth)
    }

    /// Reads events directly from an outbox table. Its rows must be retained and must have `aggregate_seq`.
    pub async fn of_outbox(sql: &Client, table: &str) -> Result<Self> {
        let query = format!(
            "select id::text, aggregate_type, aggregate_id, aggregate_seq, payload::text from {table}"
        );
        let mut truth = Self::default();
        for row in sql.query(&query, &[]).await.with_context(|| format!("read {table}"))? {
            truth.add(Event {
                id: row.get(0),
                aggregate_type: row.get(1),
                aggregate_id: row.get(2),
                aggregate_seq: row.try_get(3).context("read aggregate_seq, which the order check needs")?,
                payload: row.get::<_, Option<String>>(4).map(String::into_bytes),
                place: None,
            })?;
        }
        truth.attempted = truth.events.len() as u64;
        Ok(truth)
    }

    /// Adds one event; its id must be new.
    pub fn add(&mut self, event: Event) -> Result<()> {
        self.attempted += 1;
        let id = event.id.clone();
        ensure!(self.events.insert(event.id.clone(), event).is_none(), "add event {id}: it is there already");
        Ok(())
    }

    /// Adds the quarantine rows, so that their events are not reported as lost.
    #[must_use]
    pub fn with(mut self, quarantine: &Quarantine) -> Self {
        let named = |row: &QuarantineRow| Some((row.message_id.clone()?, row.clone()));
        self.quarantine_row = quarantine.rows().iter().filter_map(named).collect();
        self.waiting.clone_from(&quarantine.waiting);
        self.ever_spilled.clone_from(&quarantine.ever_spilled);
        self
    }

    /// Declares that some events were polled, so that their positions are not WAL positions.
    /// [`Self::of_ledger`] does this itself while the database uses polling.
    #[must_use]
    pub fn polled(self) -> Self {
        Self { polled: true, ..self }
    }

    /// Declares that a recovery has sent some events from the outbox table, which gives them new positions.
    #[must_use]
    pub fn recovered(mut self) -> Self {
        for event in self.events.values_mut() {
            event.place = None;
        }
        Self { recovered: true, polled: false, ..self }
    }

    /// Like [`Self::recovered`], but exempts only the deliveries of a backfill from the check of positions. The events must come
    /// from the WAL of one cluster.
    #[must_use]
    pub fn with_backfills(self) -> Self {
        Self { has_backfills: true, ..self }
    }

    /// Whether a recovery may have given this delivery its position. A backfill's position is one byte before a WAL record, and
    /// records start at even positions.
    pub(super) fn is_from_backfill(&self, delivery: &Delivery) -> bool {
        self.has_backfills
            && delivery.position().is_some_and(|position| u64::from(position.commit_lsn) % 2 == 1)
    }

    /// Removes the events in `deliveries`, leaving those that have yet to arrive.
    #[must_use]
    pub fn without(mut self, deliveries: &[Delivery]) -> Self {
        for delivery in deliveries {
            self.events.remove(delivery.message_id());
        }
        self
    }

    /// The event's row in quarantine, in whatever state.
    pub(super) fn quarantine_row(&self, message_id: &str) -> Option<&QuarantineRow> {
        self.quarantine_row.get(message_id)
    }

    /// Whether the event is accounted for without having arrived.
    pub(super) fn is_quarantined(&self, message_id: &str) -> bool {
        self.quarantine_row(message_id).is_some_and(|row| row.state != State::Delivered)
    }

    /// Rows in quarantine of events that are not committed.
    pub(super) fn uncommitted(&self) -> impl Iterator<Item = &QuarantineRow> {
        let is_committed = |id: &str| self.events.contains_key(id) || self.schedule.contains(id);
        self.quarantine_row.iter().filter(move |(id, _)| !is_committed(id)).map(|(_, row)| row)
    }

    /// The events that must arrive, which excludes quarantined events.
    pub fn awaited(&self) -> impl Iterator<Item = &Event> {
        self.events().filter(|event| !self.is_quarantined(&event.id))
    }

    /// How many events are committed.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Whether nothing is committed.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// The number of rolled-back events. Each PostgreSQL crash can inflate it by up to 32 skipped sequence
    /// values.
    pub fn rolled_back(&self) -> u64 {
        self.attempted.saturating_sub(self.events.len() as u64)
    }

    /// Every committed event, in no order.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.events.values()
    }

    /// The event with this message id.
    pub fn event(&self, message_id: &str) -> Option<&Event> {
        self.events.get(message_id)
    }
}
