//! Completes the row of an oversized event. The server copies the values that the relay has not read from where they still are.
//!
//! Polling and a backfill have their own copies. With the WAL, there is only the outbox row. If that is gone or has changed, the
//! relay stops, and the event stays in the slot.

use std::time::Duration;

use postrider_relay::quarantine::task::RowCounts;
use postrider_relay::quarantine::{NewRow, OversizedRow, OversizedTarget, OversizedText, OversizedValue};
use postrider_relay::{Role, ValuePlace};
use tokio_postgres::types::Type;

use super::store::SIZE;
use super::{Parameter, Transaction};
use crate::error::{Error, FatalProblem, Reason};
use crate::outbox_table;
use crate::sql::position;
use crate::sql::quote::{literal, quoted};
use crate::sql::target::TableName;

/// The row at the position ($2, $3), if this transaction has inserted it.
const NEW_ROW: &str = "slot = $1 and commit_lsn = $2 and index = $3 and parked_at = now()";
/// The stream can deliver a commit a moment before queries see it.
const VISIBLE_AFTER: Duration = Duration::from_millis(500);

impl Transaction<'_> {
    /// Adds the oversized values to a row that was just inserted.
    pub(super) async fn add_oversized(&self, row: &NewRow, oversized: &OversizedRow) -> Result<(), Error> {
        let (lsn, index) = position::of(row.position);
        let at: [Parameter<'_>; 2] = [(&lsn, Type::PG_LSN), (&index, Type::INT8)];
        let measure = format!(
            "select case when state = 'waiting' then {SIZE} else 0 end from postrider.quarantine where {NEW_ROW}"
        );
        let spilled = |row: &tokio_postgres::Row| Ok(row.try_get::<_, i64>(0)?);
        let Some(before) = self.query(&measure, &at, spilled).await?.pop() else { return Ok(()) };
        for value in &oversized.values {
            let problem = match self.add_value(&at, oversized, value).await {
                Ok(true) => continue,
                Ok(false) if matches!(value.text, OversizedText::Omitted(_, ValuePlace::Wal)) => self
                    .cannot_keep(
                        row,
                        oversized,
                        "a logical message has no row from which it could be copied",
                    ),
                Ok(false) => self.cannot_keep(
                    row,
                    oversized,
                    "its row has been deleted or changed, so it cannot be copied",
                ),
                Err(error) if matches!(value.text, OversizedText::Held(_)) => return Err(error),
                Err(Error::Stop(denied)) if denied.reason == Reason::Rights => {
                    let grant =
                        format!("grant select on {} to {}", table_of(oversized), quoted(&self.server.user));
                    let cause = format!("copying it has failed ({})", denied.what);
                    FatalProblem { cure: vec![grant], ..self.cannot_keep(row, oversized, &cause) }
                }
                Err(error) if error.is_about_a_value() || error.is_too_large() => {
                    self.cannot_keep(row, oversized, &format!("copying it has failed ({error})"))
                }
                Err(error) => return Err(error),
            };
            return Err(problem.into());
        }
        let after = self.query(&measure, &at, spilled).await?.pop().unwrap_or(before);
        self.count(RowCounts { spilled_bytes: after - before, ..RowCounts::default() });
        Ok(())
    }

    /// Returns whether the value was found.
    async fn add_value(
        &self,
        at: &[Parameter<'_>],
        row: &OversizedRow,
        value: &OversizedValue,
    ) -> Result<bool, Error> {
        let Some(source) = self.select_text(row, value).await? else { return Ok(false) };
        let assignment = match value.target {
            OversizedTarget::Body => format!("body = {}", self.owner.admin.0.encoding.bytes("printed")),
            OversizedTarget::BinaryBody => "body = decode(substr(printed, 3), 'hex')".to_owned(),
            // `jsonb` is limited to 256 MiB.
            OversizedTarget::Row => format!(
                "outbox_row = concat('{{', to_json({}::text), ':', to_json(printed),
                   coalesce(',' || nullif(substr(outbox_row::text, 2), '}}'), '}}'))::json",
                literal(&value.column)
            ),
        };
        let update = format!(
            "update postrider.quarantine set {assignment} from ({source} limit 1) v (printed) where {NEW_ROW}"
        );
        if self.execute(&update, at).await? > 0 {
            return Ok(true);
        }
        tokio::time::sleep(VISIBLE_AFTER).await;
        Ok(self.execute(&update, at).await? > 0)
    }

    /// A query for the value's text, if there is a place to look for it.
    async fn select_text(&self, row: &OversizedRow, value: &OversizedValue) -> Result<Option<String>, Error> {
        let (admin, target) = (&self.owner.admin, &self.owner.target);
        let encoding = admin.0.encoding;
        Ok(Some(match &value.text {
            OversizedText::Held(text) => {
                let text = self.storable(&String::from_utf8_lossy(text));
                format!("select {}", encoding.text(&self.upload("text", text.as_bytes()).await?))
            }
            OversizedText::Omitted(cell, ValuePlace::Backfill { number }) => format!(
                "select {} from postrider.existing where slot = $1 and number = {number}",
                encoding.text(&format!("cells[{cell} + 1]"))
            ),
            OversizedText::Omitted(_, ValuePlace::Captured { seq, start, end }) => format!(
                r#"select replace(replace({}, '""', '"'), repeat(chr(92), 2), chr(92))
                   from postrider.captured where slot = $1 and seq = {seq}"#,
                encoding.text(&format!(
                    "substring({} from {start} + 1 for {end} - {start})",
                    encoding.captured_bytes()
                ))
            ),
            OversizedText::Omitted(_, ValuePlace::Outbox { sha256 }) => {
                let Some(outbox) = outbox_table::outbox(admin, &table_of(row), &target.mapping).await? else {
                    return Ok(None);
                };
                let Some(column) = outbox.find_column(&value.column) else { return Ok(None) };
                // The id only speeds up the search. The hash proves that this is the value that was committed.
                let id = row.id.as_deref().filter(|_| outbox.column(Role::Id).is_some());
                format!(
                    "select printed from (select {} from {} o where {} offset 0) o (printed)
                     where encode(sha256({}), 'hex') = {}",
                    column.printed(str::to_owned),
                    outbox.from(),
                    id.map_or_else(
                        || "true".to_owned(),
                        |id| outbox.has_id(&format!("{}::text", literal(id)))
                    ),
                    encoding.bytes("printed"),
                    literal(sha256)
                )
            }
            OversizedText::Omitted(_, ValuePlace::Wal) => return Ok(None),
        }))
    }

    fn cannot_keep(&self, row: &NewRow, oversized: &OversizedRow, cause: &str) -> FatalProblem {
        let bytes: usize = oversized.values.iter().map(|value| value.bytes).sum();
        let id = oversized.id.as_deref().map_or_default(|id| format!(" {id:?}"));
        let what = format!("the event{id} at {} has {bytes} bytes and cannot be quarantined", row.position);
        let why = format!(
            "the relay does not read a row of that size, and {cause}; nothing is lost, and a relay with a higher \
             limits.in_flight_bytes and three times that much memory can store it"
        );
        let limit = self.owner.target.row_bytes_max.saturating_add(bytes);
        FatalProblem::new(Reason::Unsendable, what, why)
            .fix(format!("postrider run --set limits.in_flight_bytes={limit}"))
    }
}

fn table_of(OversizedRow { table: (schema, table), .. }: &OversizedRow) -> TableName {
    TableName { schema: schema.to_string(), table: table.to_string() }
}
