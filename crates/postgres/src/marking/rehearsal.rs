//! Tries marking for `doctor`. Like the [rehearsal of pruning](crate::prune::rehearsal), it changes only a copy of a row.

use super::row::key::TableKey;
use super::row::mark::Mark;
use super::table::{action, mark_statement};
use crate::connect::admin::Admin;
use crate::connect::rehearsal::STATEMENT_TIMEOUT;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::outbox_table::Outbox;
use crate::preflight;
use crate::preflight::untrusted_code::Access;
use crate::prune::rehearsal::{
    Change, ON_DELETE, ON_UPDATE, Sample, Untried, require_no_referrer, stand_in, try_on_copy,
};
use crate::sql::target::{Marking, RelayTarget};

/// Returns a row if a check constraint of the table $1 reads its column $2.
const CONSTRAINTS: &str = "
select from pg_constraint k join pg_attribute a on a.attrelid = k.conrelid and a.attnum = any (k.conkey)
where k.conrelid = $1::oid and k.contype = 'c' and a.attname = $2::text";

/// Tries to mark a row that is not marked.
pub async fn mark(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    marking: &Marking,
) -> Result<Untried, Error> {
    let (what, mark) =
        (action(marking), Mark::find(outbox, marking)?.with_further(outbox, &target.further_marks)?);
    preflight::require_trusted_code(admin, &outbox.name, Access::of(marking)).await?;
    let statement = mark_statement(outbox, &mark);
    admin.rehearse(what, admin.query(what, Operation::Relay, &statement, &["0", "", ""])).await?;
    if let Some(key) = TableKey::find(admin, target, outbox).await? {
        let look_up = format!("select from {} limit 0", key.join(admin, outbox).await?);
        admin.rehearse(what, admin.query(what, Operation::Relay, &look_up, &["[]"])).await?;
    }
    let search = Sample::find(admin, what, outbox, &mark.is_unmarked);
    let sample = match admin.rehearse(what, search).await {
        Err(error) if error.is_cancelled() => {
            return Ok(Some(format!(
                "no unmarked row of {} was found within {STATEMENT_TIMEOUT}",
                outbox.name
            )));
        }
        sample => sample?,
    };
    let event = if *marking == Marking::Delete {
        require_no_referrer(admin, what, sample.as_ref()).await?;
        ON_DELETE
    } else {
        ON_UPDATE
    };
    let mut is_constrained = false;
    for column in target.marked_columns() {
        is_constrained |=
            admin.exists(what, Operation::Relay, CONSTRAINTS, &[&outbox.oid.to_string(), column]).await?;
    }
    let statement = mark.statement(&stand_in(outbox), "true");
    try_on_copy(admin, outbox, sample.as_ref(), Change { what, event, is_constrained, statement }).await
}
