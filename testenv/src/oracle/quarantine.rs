//! Reads `postrider.quarantine` directly with SQL. An event stored there is not counted as lost.

use std::collections::HashSet;
use std::fmt;

use anyhow::{Context as _, Result, bail};
use tokio_postgres::{Client, Row};

use crate::delivery::Position;

/// The quarantine rows of one slot, in WAL order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quarantine {
    rows: Vec<QuarantineRow>,
    /// The message ids of the spilled and scheduled rows, which are not in `rows`.
    pub(super) waiting: HashSet<String>,
    pub(super) ever_spilled: HashSet<String>,
}

/// Spilled rows are deleted after delivery, so a trigger records which events had one.
const WATCH_SPILLING: &str = "
    create table shop.spilled (message_id text);
    create function shop.record_spilled() returns trigger language plpgsql security definer as $$
    begin
        insert into shop.spilled select message_id from added where state = 'waiting';
        return null;
    end $$;
    create trigger record_spilled after insert on postrider.quarantine
        referencing new table as added execute function shop.record_spilled()";

/// A row of the quarantine table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantineRow {
    /// The event's WAL position.
    pub position: Position,
    /// The event id, if the outbox row had one.
    pub message_id: Option<String>,
    /// The row's state.
    pub state: State,
    /// Whether later events of its aggregate have to wait behind it (scope `key`).
    pub holds_back: bool,
    /// The reason code, such as `unrouted`.
    pub reason: String,
    /// The number of delivery attempts.
    pub attempts: i32,
}

/// The state of a quarantined event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// No retry has been requested.
    Parked,
    /// A retry is in progress.
    Released,
    /// The relay recorded a confirm, so the event must have arrived.
    Delivered,
    /// An operator discarded the event.
    Discarded,
}

impl Quarantine {
    /// Reads the rows of `slot`.
    pub async fn read(sql: &Client, slot: &str) -> Result<Self> {
        let query = "select commit_lsn, index, message_id, state, scope, reason, attempts
                       from postrider.quarantine where slot = $1 order by commit_lsn, index";
        let rows = sql.query(query, &[&slot]).await.context("read the quarantine")?;
        let is_waiting = |row: &&Row| matches!(row.get(3), "waiting" | "scheduled");
        let waiting = rows.iter().filter(is_waiting).filter_map(|row| row.get(2)).collect();
        let failed = rows.iter().filter(|row| !is_waiting(row) && row.get::<_, &str>(3) != "cancelled");
        let mut ever_spilled = HashSet::new();
        if sql.query_one("select to_regclass('shop.spilled') is not null", &[]).await?.get(0) {
            let ids = sql.query("select message_id from shop.spilled", &[]).await?;
            ever_spilled.extend(ids.iter().filter_map(|row| row.get::<_, Option<String>>(0)));
        }
        let quarantine_row = failed.map(|row| {
            Ok(QuarantineRow {
                position: Position { commit_lsn: row.get(0), index: row.get::<_, i64>(1).try_into()? },
                message_id: row.get(2),
                state: State::of(row.get(3))?,
                holds_back: row.get::<_, &str>(4) == "key",
                reason: row.get(5),
                attempts: row.get(6),
            })
        });
        Ok(Self { rows: quarantine_row.collect::<Result<_>>()?, waiting, ever_spilled })
    }

    /// Starts recording which events are spilled. They are sent independently of the slot, so the oracle lets
    /// them arrive again after any fault.
    pub async fn watch_spilling(sql: &Client) -> Result<()> {
        sql.batch_execute(WATCH_SPILLING).await.context("record spilled events")
    }

    /// The number of spilled and scheduled rows.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The ids of the events that were spilled since [`Self::watch_spilling`].
    pub fn ever_spilled(&self) -> &HashSet<String> {
        &self.ever_spilled
    }

    /// All rows in WAL order.
    pub fn rows(&self) -> &[QuarantineRow] {
        &self.rows
    }

    /// The rows in this state.
    pub fn in_state(&self, state: State) -> impl Iterator<Item = &QuarantineRow> {
        self.rows.iter().filter(move |row| row.state == state)
    }

    /// The number of parked or released rows.
    pub fn undelivered(&self) -> usize {
        self.rows.iter().filter(|row| matches!(row.state, State::Parked | State::Released)).count()
    }

    /// The row of the event with this id.
    pub fn of(&self, message_id: &str) -> Option<&QuarantineRow> {
        self.rows.iter().find(|row| row.message_id.as_deref() == Some(message_id))
    }
}

impl FromIterator<QuarantineRow> for Quarantine {
    fn from_iter<I: IntoIterator<Item = QuarantineRow>>(rows: I) -> Self {
        Self { rows: rows.into_iter().collect(), ..Self::default() }
    }
}

impl State {
    fn of(word: &str) -> Result<Self> {
        Ok(match word {
            "parked" => State::Parked,
            "released" => State::Released,
            "delivered" => State::Delivered,
            "discarded" => State::Discarded,
            other => bail!("read a state of the quarantine: unknown state {other:?}"),
        })
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Parked => "parked",
            State::Released => "released",
            State::Delivered => "delivered",
            State::Discarded => "discarded",
        })
    }
}
