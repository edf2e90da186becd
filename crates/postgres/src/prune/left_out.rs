//! Keeps the rows whose receipts a relay cannot apply, because their present content may never have been sent.

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::marking::row::key::{TableKey, has_receipts};
use crate::marking::row::mark::Mark;
use crate::outbox_table::Outbox;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// Why such rows stay, and what releases them.
pub(super) const EXPLANATION: &str = "unmarked rows are kept because the relay has left rows out: send those that \
    consumers lack with postrider replay, and then run postrider init --existing skip";

/// An SQL condition that holds if the row `o` may be such a row, or `None` if marking is off.
///
/// The relay records that it has dropped receipts, but not which, so every unmarked row counts until an operator has decided. It
/// writes that record before it deletes a receipt. One snapshot therefore sees at least one of the two.
pub(super) async fn condition(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
) -> Result<Option<String>, Error> {
    let Some(marking) = target.marking() else { return Ok(None) };
    // An old schema lacks the column `skipped`.
    let mut evidence = vec![format!(
        r#"exists (select from postrider.relay r
             where r.slot = {} and to_jsonb(r) -> 'skipped' @> '[{{"dropped_receipts": true}}]')"#,
        literal(target.slot())
    )];
    if has_receipts(admin, "select").await?
        && let Some(key) = TableKey::find(admin, target, outbox).await?
    {
        evidence.push(key.has_differing_receipt(target.slot()));
    }
    Ok(Some(format!("({} and ({}))", Mark::find(outbox, marking)?.is_unmarked, evidence.join(" or "))))
}
