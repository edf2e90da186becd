//! Marks the scheduled rows that `postrider.cancel` has cancelled.
//!
//! Only the check in the transaction that reads a due row is needed for correctness. The others keep the number of
//! pending events accurate.

use std::collections::BTreeSet;

use postrider_relay::quarantine::task::RowCounts;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::error::Error;
use crate::quarantine::{Parameter, Transaction};
use crate::sql::state::RowState::{Cancelled, Scheduled};
use crate::sql::text::{Sql, sql};

/// The condition that the quarantine row `q` is cancelled.
///
/// The latest record that concerns the row decides. A record of reuse concerns the events that were written after it, so
/// it shields them from earlier cancellations. A cancellation concerns a replay of the event only if it came before the
/// due time, or if it stopped the original event. If the id was reused, earlier events with that id are ignored.
///
/// The hash is bounded instead of compared, so that only the index `cancellation_latest` provides the order.
pub static CANCELLED: Sql = sql! {"coalesce((
  select not c.reused from postrider.cancellation c
  where hashtextextended(c.outbox_id, 0) between hashtextextended(q.outbox_id, 0) and hashtextextended(q.outbox_id, 0)
    and c.outbox_id = q.outbox_id
    and case when c.reused then c.at <= q.committed_at else q.replay_id is null or c.at < q.due_at or exists (
      select from (select o.slot, o.state, o.committed_at from postrider.quarantine o where o.outbox_id = q.outbox_id offset 0) o
      where o.slot = q.slot and o.state = {Cancelled} and not exists (select from postrider.cancellation r
        where r.outbox_id = q.outbox_id and r.reused and r.at > o.committed_at and r.at <= q.committed_at)) end
  order by hashtextextended(c.outbox_id, 0) desc, c.number desc limit 1), false)"};

/// An SQL condition that is true if the application has cancelled the event in the scheduled row `q`, or if the row belongs
/// to a cancelled replay. The query must have the SELECT privilege on `postrider.command`.
///
/// The row's state is not a sufficient test, because the state can remain `scheduled` until the event is due.
pub static EVENT_OR_REPLAY_CANCELLED: Sql = sql! {"
({CANCELLED} or q.replay_id is not null and exists (select from postrider.command c
  where c.id > q.replay_id and c.verb = 'cancel_replay' and c.argument ->> 'slot' = q.slot
    and to_jsonb(q.replay_id) between c.argument -> 'from' and c.argument -> 'to'))"};

/// The number of cancellations that one survey examines.
const BATCH: i64 = 5000;

impl Transaction<'_> {
    /// Marks the cancelled rows among those with these outbox ids.
    pub(in crate::quarantine) async fn cancel_among(&self, ids: &[Option<&str>]) -> Result<(), Error> {
        let ids = Vec::from_iter(BTreeSet::from_iter(ids));
        self.cancel("select unnest($2)", &[(&ids, Type::TEXT_ARRAY)]).await
    }

    /// Applies the next cancellations after `number`, and returns the number after which to continue.
    pub(super) async fn cancel_after(&self, number: i64) -> Result<Option<i64>, Error> {
        let batch: [Parameter<'_>; 2] = [(&number, Type::INT8), (&BATCH, Type::INT8)];
        let numbers = |row: &Row| Ok(row.try_get::<_, Option<i64>>("last")?.zip(row.try_get("next")?));
        let Some((end, next)) =
            self.query(include_str!("next_cancellations.sql"), &batch, numbers).await?.pop().flatten()
        else {
            return Ok(None);
        };
        let ids =
            "select outbox_id from postrider.cancellation where number > $2 and number <= $3 group by 1";
        self.cancel(ids, &[(&number, Type::INT8), (&end, Type::INT8)]).await?;
        Ok(Some(next))
    }

    /// Marks the cancelled rows among those whose outbox ids the query `ids` returns. It must not repeat an id.
    async fn cancel(&self, ids: &str, parameters: &[Parameter<'_>]) -> Result<(), Error> {
        let statement = format!(
            "update postrider.quarantine set state = {Cancelled}, changed_at = now() where ctid = any (array(
               select q.place from ({ids}) n (outbox_id)
               cross join lateral (
                 select ctid as place, slot, state, outbox_id, committed_at, due_at, replay_id
                 from postrider.quarantine where outbox_id = n.outbox_id offset 0) q
               where q.slot = $1 and q.state = {Scheduled} and {CANCELLED}))"
        );
        let rows = self.execute(&statement, parameters).await?;
        self.count(RowCounts { scheduled: -rows.cast_signed(), ..RowCounts::default() });
        Ok(())
    }
}
