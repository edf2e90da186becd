//! Deletes old delivered, discarded or cancelled rows, and old requests, in small batches.
//!
//! Nothing may be deleted that the slot could send again. A server crash resets the slot to its last saved
//! state, and the server saves it whenever `restart_lsn` or `catalog_xmin` moves. Rows below `restart_lsn`
//! and requests older than `catalog_xmin` are therefore safe to delete. A polling relay never goes back
//! behind its stored position, and has its own copy of each request. A recovery can read an event again for as long as its
//! outbox row exists, so the record of a discarded or cancelled event is kept that long.

use std::time::Duration;

use postrider_relay::Position;
use postrider_relay::quarantine::task::TaskOutput;
use tokio_postgres::Row;
use tokio_postgres::types::{PgLsn, Type};

use super::{Parameter, Transaction, row_position};
use crate::error::Error;
use crate::preflight::source_kind::Source;
use crate::source;
use crate::sql::position;
use crate::sql::state::RowState::{Scheduled, Waiting};
use crate::sql::state::{FINAL, IS_DECISION, WITHOUT_MESSAGE};
use crate::sql::text::{Sql, sql};

/// The number of rows scanned, and of requests deleted, per transaction.
const ROWS: i64 = 500;

/// A custom role may lack DELETE.
const PRIVILEGES: &str = "
select has_table_privilege('postrider.quarantine', 'delete') is true as may_delete_rows,
  has_table_privilege(to_regclass('postrider.command'), 'delete') is true as may_delete_requests";

/// The finished rows `q` after ($2, $3) up to ($4, $5) that are older than $6 seconds.
static EXPIRED: Sql = sql! {"
slot = $1 and (commit_lsn, index) > ($2, $3) and (commit_lsn, index) <= ($4, $5)
  and state in {FINAL} and changed_at < now() - $6 * interval '1 second'"};

/// Deletes the expired rows, but of the decisions only those at the physical locations $7. Skips locked rows.
static DELETE: Sql = sql! {"
delete from postrider.quarantine where ctid = any (array(
  select ctid from postrider.quarantine q where {EXPIRED} and (not {IS_DECISION} or ctid = any ($7::tid[]))
  for update skip locked))"};

/// Deletes up to $3 requests older than $2 seconds that are for this slot or name no slot.
/// A replay's start and cancellation are kept while it may still have events to send, and so is an erasure.
fn delete_requests(source: Source) -> String {
    let is_passed = match source {
        Source::Wal => "age(c.xmin) > (select age(s.catalog_xmin) from pg_replication_slots s where s.slot_name = $1)",
        Source::Polling => "case when c.argument ? 'erasure' then (c.argument #> '{erasure,until_us}' >= (
            select to_jsonb(extract(epoch from min(at)) * 1000000) from postrider.captured where slot = $1)) is not true else true end",
    };
    format!(
        "delete from postrider.command where ctid = any (array(
           select c.ctid from postrider.command c
           where c.requested_at < now() - $2 * interval '1 second' and coalesce(c.argument ->> 'slot', $1) = $1
             and {is_passed}
             and case when c.verb in ('start_replay', 'cancel_replay') then (c.id >= ({OLDEST_REPLAY})) is not true else true end
           order by c.id limit $3))"
    )
}

static OLDEST_REPLAY: Sql = sql!(
    "select min(replay_id) from postrider.quarantine where slot = $1 and (state = {Scheduled} or state = {Waiting})"
);

/// Other tasks wait meanwhile, so a locked outbox or an id without an index must not take long.
const LOOK_UP: &str =
    "savepoint outbox; set local statement_timeout = '1s'; set local lock_timeout = '100ms'";

impl Transaction<'_> {
    /// Deletes one batch of rows and requests older than `keep`. Skips a table without the DELETE privilege.
    pub(super) async fn prune(&self, after: Option<Position>, keep: Duration) -> Result<TaskOutput, Error> {
        let mut privileges = self
            .query(PRIVILEGES, &[], |row| {
                Ok((row.try_get("may_delete_rows")?, row.try_get("may_delete_requests")?))
            })
            .await?;
        let (may_delete_rows, may_delete_requests): (bool, bool) = privileges.pop().unwrap_or_default();
        let keep_s = keep.as_secs_f64();
        let mut requests = 0;
        if may_delete_requests {
            let parameters: [Parameter<'_>; 2] = [(&keep_s, Type::FLOAT8), (&ROWS, Type::INT8)];
            requests = self.execute(&delete_requests(self.source), &parameters).await?;
        }
        let (rows, next) = if may_delete_rows { self.prune_rows(after, keep_s).await? } else { (0, None) };
        Ok(TaskOutput::Pruned { rows, requests, next })
    }

    /// Returns the number of deleted rows, and the position to continue from if more may follow.
    async fn prune_rows(
        &self,
        after: Option<Position>,
        keep_s: f64,
    ) -> Result<(u64, Option<Position>), Error> {
        // Index -1 sorts before every real position.
        let (below, below_index) = after.map_or((0.into(), -1), position::of);
        let from: [Parameter<'_>; 2] = [(&below, Type::PG_LSN), (&below_index, Type::INT8)];
        let polled = (self.source == Source::Polling).then(|| PgLsn::from(self.confirmed.0));
        let parameters =
            [&from[..], &[(&ROWS, Type::INT8), (&polled, Type::PG_LSN), (&keep_s, Type::FLOAT8)]].concat();
        let decode = |row: &Row| Ok((row_position(row)?, row.try_get::<_, bool>("is_expired")?));
        let scanned = self.query(include_str!("scan_expired.sql"), &parameters, decode).await?;
        let Some(&(last, _)) = scanned.last() else { return Ok((0, None)) };
        let next = (i64::try_from(scanned.len()) == Ok(ROWS)).then_some(last);
        if !scanned.iter().any(|(_, is_expired)| *is_expired) {
            return Ok((0, next));
        }
        let (to, to_index) = position::of(last);
        let range: [Parameter<'_>; 3] =
            [(&to, Type::PG_LSN), (&to_index, Type::INT8), (&keep_s, Type::FLOAT8)];
        let expired = [&from[..], &range].concat();
        let obsolete = self.obsolete_decisions(&EXPIRED, &expired).await?;
        let rows = self.execute(&DELETE, &[&expired[..], &[(&obsolete, Type::TEXT_ARRAY)]].concat()).await?;
        Ok((rows, next))
    }

    /// Examines the decisions among the rows that meet the condition `expired`. Returns the physical locations of those whose
    /// outbox row is gone, and removes the messages of the others. All of them are kept if the outbox cannot be read.
    ///
    /// Most rows are kept as they are, so they are not locked, which would write to their pages every hour. The statements that
    /// use a location check its row again.
    async fn obsolete_decisions(
        &self,
        expired: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<String>, Error> {
        let decisions = format!(
            "select ctid::text as place, coalesce(outbox_id, message_id) as id, timestamp_s from postrider.quarantine q
             where {expired} and {IS_DECISION}"
        );
        let all: Vec<String> = self.query(&decisions, parameters, |row| Ok(row.try_get("place")?)).await?;
        if all.is_empty() {
            return Ok(all);
        }
        self.batch(LOOK_UP).await?;
        let needed = self.with_outbox_rows(&decisions, parameters).await;
        self.batch("rollback to savepoint outbox").await?;
        let (kept, obsolete): (Vec<String>, Vec<String>) = match needed {
            Ok(needed) => all.into_iter().partition(|place| needed.contains(place)),
            Err(error) => {
                tracing::debug!("the records of discarded events are kept: failed to {error}");
                (all, Vec::new())
            }
        };
        self.remove_messages(&kept).await?;
        Ok(obsolete)
    }

    /// Returns the locations of those `decisions` whose id is in an outbox table.
    async fn with_outbox_rows(
        &self,
        decisions: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<String>, Error> {
        let (admin, target) = (&self.owner.admin, &self.owner.target);
        let mut needed = Vec::new();
        for outbox in source::outboxes(admin, target, &target.mapping).await? {
            let statement = format!(
                "with d as materialized ({decisions}) select d.place from d where {}",
                outbox.has_row("d.id", "d.timestamp_s")
            );
            source::create_helper_functions(admin, self.what, &statement).await?;
            needed.extend(
                self.query(&statement, parameters, |row| Ok(row.try_get::<_, String>("place")?)).await?,
            );
        }
        Ok(needed)
    }

    /// Removes the messages from the rows at these physical locations.
    async fn remove_messages(&self, places: &[String]) -> Result<(), Error> {
        if places.is_empty() {
            return Ok(());
        }
        let statement = format!(
            "update postrider.quarantine set {WITHOUT_MESSAGE} where ctid = any (array(
               select ctid from postrider.quarantine q
               where slot = $1 and ctid = any ($2::tid[]) and {IS_DECISION}
                 and (body is not null or headers::text <> '{{}}' or outbox_row is not null)
               for update skip locked))"
        );
        self.execute(&statement, &[(&places, Type::TEXT_ARRAY)]).await.map(drop)
    }
}
