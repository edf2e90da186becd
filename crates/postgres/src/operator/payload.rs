//! Looks up event payloads in the outbox tables, with the operator's own privileges.

use postrider_relay::{Columns, Role};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::replay::with_select_grants;
use crate::source;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// The outbox tables in which payloads are looked up.
#[derive(Clone, Debug)]
pub struct Payloads(Vec<Outbox>);

/// Describes the outbox tables and checks that the role can read them.
pub async fn payloads(admin: &Admin, target: &RelayTarget, columns: &Columns) -> Result<Payloads, Error> {
    let outboxes = source::outboxes(admin, target, columns).await?;
    for outbox in &outboxes {
        let probe = format!("select o from {} o limit 0", outbox.from());
        let result = admin.query("read the outbox", Operation::Operate, &probe, &[]).await;
        result.map_err(|error| with_select_grants(admin, error, &outboxes))?;
    }
    Ok(Payloads(outboxes))
}

/// Returns the payload of the event with this id: `bytea` unchanged, and other types as UTF-8 text. The
/// outer `None` means that no table has the row. The id column should be indexed.
pub async fn payload(admin: &Admin, payloads: &Payloads, id: &str) -> Result<Option<Option<Vec<u8>>>, Error> {
    for outbox in &payloads.0 {
        let columns = outbox.column(Role::Id).zip(outbox.payload(admin.0.encoding));
        let Some((id_column, payload)) = columns else { continue };
        // An untyped literal takes the column's type, so the column's index applies.
        let statement =
            format!("select {payload} from {} o where {id_column} = {}", outbox.from(), literal(id));
        match admin.query("read a payload", Operation::Operate, &statement, &[]).await {
            Ok(rows) if rows.is_empty() => {}
            Ok(rows) => return Ok(Some(rows[0].get(0))),
            // An id that is invalid for the column's type matches no row.
            Err(error) if error.is_about_a_value() => {}
            Err(error) => return Err(with_select_grants(admin, error, &payloads.0)),
        }
    }
    Ok(None)
}
