//! Deleting what is settled and old, a little at a time.
//!
//! Invariant: nothing is deleted that the slot could send again, whatever becomes of the server. A crash puts the
//! slot back to what it last wrote to disk, and it writes at once when `restart_lsn` or `catalog_xmin` moves: a row
//! below the one, and a request whose transaction is older than the other, are behind it for good.

use std::time::Duration;

use postrider_relay::Position;
use postrider_relay::quarantine::JobResult;
use tokio_postgres::types::Type;

use super::{Parameter, Transaction};
use crate::error::Error;
use crate::position;

/// Rows looked at in one transaction, and requests deleted in it.
const ROWS: i64 = 500;

/// Installations of earlier versions have not granted it.
const RIGHTS: &str = "
select has_table_privilege('postrider.quarantine', 'delete'),
  coalesce(has_table_privilege(to_regclass('postrider.command'), 'delete'), false)";

/// $2, $3 the position below, $4 how many. By the primary key, so that a look is short whatever the table holds.
const LOOK: &str = "
select commit_lsn, index from postrider.quarantine
where slot = $1 and (commit_lsn, index) > ($2, $3)
  and commit_lsn < (select s.restart_lsn from pg_replication_slots s where s.slot_name = $1)
order by commit_lsn, index limit $4";

/// $2, $3 the position below, $4, $5 the last, $6 how old in seconds. A row that somebody holds is left for the
/// next time.
const DELETE: &str = "
delete from postrider.quarantine where ctid = any (array(
  select ctid from postrider.quarantine
  where slot = $1 and (commit_lsn, index) > ($2, $3) and (commit_lsn, index) <= ($4, $5)
    and state in ('delivered', 'discarded') and changed_at < now() - $6 * interval '1 second'
  for update skip locked))";

/// $2 how old in seconds, $3 how many. A request that names no slot is nobody's.
const DELETE_REQUESTS: &str = "
delete from postrider.command where ctid = any (array(
  select c.ctid from postrider.command c
  where c.requested_at < now() - $2 * interval '1 second' and coalesce(c.argument ->> 'slot', $1) = $1
    and age(c.xmin) > (select age(s.catalog_xmin) from pg_replication_slots s where s.slot_name = $1)
  order by c.id limit $3))";

impl Transaction<'_> {
    /// Deletes settled rows behind this position, and requests, that are older than `keep`; where the right to do so
    /// is missing, nothing.
    pub(super) async fn prune(&self, after: Option<Position>, keep: Duration) -> Result<JobResult, Error> {
        let (mut of_quarantine, mut of_command) = (false, false);
        self.each(RIGHTS, &[], |row| {
            (of_quarantine, of_command) = (row.try_get(0)?, row.try_get(1)?);
            Ok(())
        })
        .await?;
        let keep_s = keep.as_secs_f64();
        let mut requests = 0;
        if of_command {
            let parameters: [Parameter<'_>; 2] = [(&keep_s, Type::FLOAT8), (&ROWS, Type::INT8)];
            requests = self.execute(DELETE_REQUESTS, &parameters).await?;
        }
        let (mut rows, mut next) = (0, None);
        if of_quarantine {
            (rows, next) = self.prune_rows(after, keep_s).await?;
        }
        Ok(JobResult::Pruned { rows, requests, next })
    }

    /// How many were deleted, and the last one looked at, if there may be others above.
    async fn prune_rows(
        &self,
        after: Option<Position>,
        keep_s: f64,
    ) -> Result<(u64, Option<Position>), Error> {
        // Nothing stands below the first position but index -1.
        let (below, below_index) = after.map_or((0.into(), -1), position::of);
        let from: [Parameter<'_>; 2] = [(&below, Type::PG_LSN), (&below_index, Type::INT8)];
        let (mut looked, mut last) = (0, None);
        self.each(LOOK, &[&from[..], &[(&ROWS, Type::INT8)]].concat(), |row| {
            looked += 1;
            last = Some(position::position(row, 0)?);
            Ok(())
        })
        .await?;
        let Some(last) = last else { return Ok((0, None)) };
        let (to, to_index) = position::of(last);
        let range: [Parameter<'_>; 3] =
            [(&to, Type::PG_LSN), (&to_index, Type::INT8), (&keep_s, Type::FLOAT8)];
        let rows = self.execute(DELETE, &[&from[..], &range].concat()).await?;
        Ok((rows, (looked == ROWS).then_some(last)))
    }
}
