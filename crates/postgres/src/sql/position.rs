//! Converts WAL positions to and from SQL. An event's position is stored as `commit_lsn pg_lsn` and `index
//! bigint`.

use postrider_relay::{Lsn, Position};
use serde::{Deserialize, Deserializer};
use tokio_postgres::Row;
use tokio_postgres::types::PgLsn;

/// A result row has an unexpected type or value.
pub(crate) type RowError = Box<dyn std::error::Error + Send + Sync>;

/// Converts a position to two statement parameters.
pub(crate) fn of(position: Position) -> (PgLsn, i64) {
    (PgLsn::from(position.commit_lsn.0), position.index.into())
}

/// Positions as two arrays, `pg_lsn[]` and `bigint[]`.
pub fn of_all(positions: &[Position]) -> (Vec<PgLsn>, Vec<i64>) {
    positions.iter().copied().map(of).unzip()
}

/// Reads a position from column `first` and the one after it.
pub fn position(row: &Row, first: usize) -> Result<Position, RowError> {
    let commit_lsn: PgLsn = row.try_get(first)?;
    let index: i64 = row.try_get(first + 1)?;
    let index = u32::try_from(index).map_err(|_| format!("event index {index} is out of range"))?;
    Ok(Position { commit_lsn: Lsn(commit_lsn.into()), index })
}

/// Deserializes a nullable `pg_lsn` from JSON.
pub(crate) fn lsn<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Lsn>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| text.parse().map_err(serde::de::Error::custom)).transpose()
}

/// Like [`lsn`], but reads NULL as 0/0.
pub(crate) fn lsn_or_zero<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Lsn, D::Error> {
    Ok(lsn(deserializer)?.unwrap_or_default())
}
