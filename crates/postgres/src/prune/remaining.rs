//! Finds how far back the inboxes must remember, so that no row of the outbox counts as lacking later.

use std::time::Duration;

use super::delivered::Limits;
use super::old_rows::Retention;
use super::outbox::{Table, search};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::source;
use crate::sql::quote::{comma_list, literal};
use crate::sql::state::RowState::Scheduled;
use crate::sql::target::RelayTarget;

/// Returns how long ago the earliest of the remaining rows may have been sent. A timer that the relay still stores does not
/// count, nor does a filtered row. Call this after [`super::outbox_prune`], with the same arguments.
pub async fn age_of_oldest_row(
    admin: &Admin,
    target: &RelayTarget,
    retention: &Retention,
    limits: &Limits,
    dry_run: bool,
) -> Result<Duration, Error> {
    let mut seconds = 0;
    for name in target.tables() {
        let table = Table::read(admin, target, name, retention).await?;
        let Table { outbox, facts, unsent, .. } = &table;
        // A smaller number is not a time in this century.
        let inserted = outbox
            .inserted_us()
            .map(|us| format!("case when {us} between 1e15 and 2e17 then to_timestamp({us} / 1000000) end"));
        let event = outbox.time().map(|time| format!("({time})::timestamptz"));
        let written =
            comma_list([inserted, event, Some("null::timestamptz".to_owned())].into_iter().flatten());
        let committed = if facts.tracks_commits { "pg_xact_commit_timestamp(o.xmin)" } else { "null" };
        let mut terms = vec![format!("not {}", unsent.filtered)];
        if let Some((due, id)) = outbox.due_time().zip(outbox.id_text()) {
            terms.push(format!(
                "case when {due} > now() then not exists (
                   select from (select slot, state, replay_id from postrider.quarantine where outbox_id = {id} offset 0) q
                   where q.slot = {} and q.state = {Scheduled} and q.replay_id is null) else true end",
                literal(target.slot())
            ));
        }
        if dry_run {
            let (conditions, _) = table.conditions(admin, retention, limits).await?;
            terms.push(format!("not ({})", conditions.is_deletable()));
        }
        let statement = format!(
            "select ceil(extract(epoch from now() - greatest(earliest, 'epoch')))::bigint as seconds
             from (select least(min(least(coalesce({written}), {committed})), now()) from {} o where {}) remaining (earliest)",
            outbox.from(),
            terms.join(" and ")
        );
        source::create_helper_functions(admin, "find the oldest row of the outbox", &statement).await?;
        seconds = seconds.max(search(admin, &statement, false).await?[0].get::<_, i64>("seconds"));
    }
    Ok(Duration::from_secs(seconds.unsigned_abs()))
}
