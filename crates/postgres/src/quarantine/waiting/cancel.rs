//! Marks the scheduled rows that `postrider.cancel` has cancelled.
//!
//! Only the check in the transaction that reads a due row is needed for correctness. The others keep the number of
//! pending events accurate.

use postrider_relay::quarantine::task::RowCounts;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::error::Error;
use crate::quarantine::{Parameter, Transaction};
use crate::sql::state::RowState::{Cancelled, Scheduled};
use crate::sql::text::{Sql, sql};

/// The condition that the quarantine row `q` is cancelled.
///
/// A cancellation does not apply to an event that `emit` wrote after it with the same id. It applies to a replay of
/// the event only if it came before the due time, or if it stopped the original.
pub(crate) static CANCELLED: Sql = sql!("exists (
  select from postrider.cancellation c
  where c.outbox_id = q.outbox_id and not c.reused
    and not exists (
      select from postrider.cancellation r
      where r.outbox_id = c.outbox_id and r.reused and r.number > c.number and r.at <= q.committed_at)
    and (q.replay_id is null or c.at < q.due_at or exists (
      select from (select o.slot, o.state from postrider.quarantine o where o.outbox_id = q.outbox_id offset 0) o
      where o.slot = q.slot and o.state = {Cancelled}))
  offset 0)");

/// The number of cancellations that one survey examines.
const BATCH: i64 = 5000;

/// The number of the last of the next $3 cancellations after $2, and the number after which the next survey starts. A
/// recent hole in the numbers may belong to an open transaction, so it is examined again unless the batch is full.
const BATCH_END: &str = "
select max(number), coalesce(
  case when count(*) < $3 then min(previous) filter (where number > previous + 1 and at > now() - interval '1 min') end,
  max(number))
from (select number, at, lag(number, 1, $2) over (order by number) as previous
  from postrider.cancellation where number > $2 order by number limit $3) c";

impl Transaction<'_> {
    /// Marks the cancelled rows among those with these outbox ids.
    pub(in crate::quarantine) async fn cancel_among(&self, ids: &[Option<&str>]) -> Result<(), Error> {
        self.cancel("outbox_id = any ($2)", &[(&ids, Type::TEXT_ARRAY)]).await
    }

    /// Applies the next cancellations after `number`, and returns the number after which to continue.
    pub(super) async fn cancel_after(&self, number: i64) -> Result<Option<i64>, Error> {
        let batch: [Parameter<'_>; 2] = [(&number, Type::INT8), (&BATCH, Type::INT8)];
        let numbers = |row: &Row| Ok(row.try_get::<_, Option<i64>>(0)?.zip(row.try_get(1)?));
        let Some((end, next)) = self.query(BATCH_END, &batch, numbers).await?.pop().flatten() else {
            return Ok(None);
        };
        self.cancel("number > $2 and number <= $3", &[(&number, Type::INT8), (&end, Type::INT8)]).await?;
        Ok(Some(next))
    }

    async fn cancel(&self, cancellations: &str, parameters: &[Parameter<'_>]) -> Result<(), Error> {
        let statement = format!(
            "update postrider.quarantine set state = {Cancelled}, changed_at = now() where ctid = any (array(
               select q.place from (select outbox_id from postrider.cancellation where {cancellations}) n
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
