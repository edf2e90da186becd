//! Deletes the rows of `postrider.cancellation` that can no longer apply to an event.

use postrider_relay::Role;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::{full_xid, table_array};
use crate::prune::old_rows::Retention;
use crate::sql::state::FINAL;
use crate::sql::target::RelayTarget;

const WHAT: &str = "prune the cancellations";

const MAY_DELETE: &str = "select where has_table_privilege(to_regclass('postrider.cancellation'), 'delete')";

impl Admin {
    /// Deletes an old cancellation if every relay has passed it, its event is not pending, and no outbox row remains
    /// from which `recover` or `replay` could send the event. Does nothing without the DELETE privilege, or if a
    /// relay reads a table that `target` does not list.
    #[doc(hidden)]
    pub async fn prune_cancellations(
        &self,
        target: &RelayTarget,
        retention: &Retention,
    ) -> Result<(), Error> {
        if !self.exists(WHAT, Operation::Relay, MAY_DELETE, &[]).await? {
            return Ok(());
        }
        let mut columns = target.mapping().clone();
        columns.id.column = retention.id.as_str().into();
        let mut terms = vec![
            format!("c.at < now() - interval '{} seconds'", retention.older_than.as_secs()),
            // Every relay has passed it.
            format!(
                "not exists (select from postrider.relay r
                   where (r.confirmed_at > c.at and r.confirmed_xid::text::bigint > {}) is not true)",
                full_xid("c.xmin")
            ),
            // No relay has a gap, an unfinished backfill or a table that is not listed.
            format!(
                "not exists (select from postrider.relay r
                   where r.gap_from is not null or r.existing_sent < r.existing_rows or r.coverage is null or exists (
                     select from jsonb_each(r.coverage -> 'relations') e where e.value ->> 'table' <> all ({})))",
                table_array(target)
            ),
            // Its event is not pending.
            format!("not exists (select from postrider.quarantine q
               where q.outbox_id = c.outbox_id and q.state not in {FINAL})"),
        ];
        for outbox in self.outboxes(target, &columns).await? {
            terms.extend(outbox.part(Role::Id).map(|id| {
                format!("not exists (select from {} o where format('%s', {id}) = c.outbox_id)", outbox.from())
            }));
        }
        let statement = format!("delete from postrider.cancellation c where {}", terms.join(" and "));
        self.create_helper_functions(WHAT, &statement).await?;
        self.retry_while_locked(WHAT, &statement, &[]).await.map(drop)
    }
}
