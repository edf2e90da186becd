//! Sends and receives the large columns of a row in pieces, so that the relay holds each only once.

use postrider_relay::Position;
use tokio_postgres::types::Type;

use super::{Parameter, Transaction};
use crate::error::Error;
use crate::sql::pieces::{PIECE_BYTES, pieces};
use crate::sql::position;

impl Transaction<'_> {
    /// Sends a value, and returns a `bytea` expression for it. That is valid until the transaction ends or `name` is used again.
    ///
    /// The pieces wait in settings of the transaction, which needs no privilege, writes no WAL and works through a pooler.
    pub(super) async fn upload(&self, name: &str, value: &[u8]) -> Result<String, Error> {
        for (number, piece) in value.chunks(PIECE_BYTES).enumerate() {
            let statement =
                format!("select set_config('postrider.{name}_{number}', encode($2, 'hex'), true) is null");
            self.execute(&statement, &[(&piece, Type::BYTEA)]).await?;
        }
        Ok(format!(
            "(select string_agg(decode(current_setting('postrider.{name}_' || n), 'hex'), ''::bytea)
              from generate_series(0, {} - 1) n)",
            value.len().div_ceil(PIECE_BYTES)
        ))
    }

    /// Reads the `bytea` expression `value` of a row. Returns `None` if the row's `xmin` is no longer `version`.
    pub(super) async fn download(
        &self,
        position: Position,
        version: &str,
        value: &str,
    ) -> Result<Option<Vec<u8>>, Error> {
        let statement = format!(
            "select length(value) as bytes, {} as piece
             from (select {value} || ''::bytea as value from postrider.quarantine
                   where slot = $1 and commit_lsn = $2 and index = $3 and xmin::text = $4 offset 0) q",
            pieces("value")
        );
        let (lsn, index) = position::of(position);
        let parameters: [Parameter<'_>; 3] =
            [(&lsn, Type::PG_LSN), (&index, Type::INT8), (&version, Type::TEXT)];
        let mut whole: Option<Vec<u8>> = None;
        self.query(&statement, &parameters, |row| {
            let bytes = usize::try_from(row.try_get::<_, i32>("bytes")?)?;
            whole.get_or_insert_with(|| Vec::with_capacity(bytes)).extend_from_slice(row.try_get("piece")?);
            Ok(())
        })
        .await?;
        Ok(whole)
    }
}
