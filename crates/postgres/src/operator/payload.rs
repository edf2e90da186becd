//! Payloads of events that are still in the outbox table, for a person who may read it.

use postrider_relay::{Columns, Role};

use crate::backfill::outbox_table::Outbox;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::target::{RelayTarget, literal};

/// The outbox tables, by which payloads are looked up.
#[derive(Clone, Debug)]
pub struct Payloads(Vec<Outbox>);

impl Admin {
    /// Looks at the outbox tables, and whether this role may read them.
    pub async fn payloads(&self, target: &RelayTarget, columns: &Columns) -> Result<Payloads, Error> {
        let outboxes = self.outboxes(target, columns).await?;
        for outbox in &outboxes {
            let look = format!("select o from {} o limit 0", outbox.from());
            let looked = self.query("read the outbox", Operation::Operate, &look, &[]).await;
            looked.map_err(|error| self.with_select_grants(error, &outboxes))?;
        }
        Ok(Payloads(outboxes))
    }

    /// The payload of the event with this id, in UTF-8 as Postgres prints it, `bytea` as it is; the outer `None` if no
    /// table has the row. Reads one row by its id, which should have an index.
    pub async fn payload(&self, payloads: &Payloads, id: &str) -> Result<Option<Option<Vec<u8>>>, Error> {
        for outbox in &payloads.0 {
            let columns = outbox.column(Role::Id).zip(outbox.payload(self.0.encoding));
            let Some((id_column, payload)) = columns else { continue };
            // Without a type the id takes that of its column, whose index is used then.
            let statement =
                format!("select {payload} from {} o where {id_column} = {}", outbox.from(), literal(id));
            match self.query("read a payload", Operation::Operate, &statement, &[]).await {
                Ok(rows) if rows.is_empty() => {}
                Ok(rows) => return Ok(Some(rows[0].get(0))),
                // An id that the column cannot hold is in none of its rows.
                Err(Error::Outage(why)) if why.contains("(SQLSTATE 22") => {}
                Err(error) => return Err(self.with_select_grants(error, &payloads.0)),
            }
        }
        Ok(None)
    }
}
