//! Proves that a relay has passed a row although its acknowledged position does not show that.
//!
//! One failing event holds that position back for minutes, while the relay goes on delivering. If the relay has read beyond
//! a row's commit and does not list the row as outstanding, it has delivered or stored the event.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error, RelayTarget, Source, preflight, prune};

use super::{FoundRow, RowProof, gap_of};
use crate::running_relay::Outstanding;

const WHAT: &str = "compare the rows with the relay's outstanding events";
/// How long the relay may take to read up to the present. It updates its answer four times per second.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const READ_POLL: Duration = Duration::from_millis(100);

/// Marks the unacknowledged rows as passed that the relay's answer proves. Read the quarantine afterwards.
///
/// Returns the ids of the events that the relay still has to deliver, if it has given a usable answer.
pub(crate) async fn pass_others(
    admin: &Admin,
    target: &RelayTarget,
    rows: &mut [FoundRow],
    ask_relay: impl AsyncFn() -> Option<Outstanding>,
) -> Result<HashSet<String>, Error> {
    let mut rows: Vec<_> = rows.iter_mut().filter(|row| row.proof == RowProof::NotPassed).collect();
    if rows.is_empty() || ask_relay().await.is_none() {
        return Ok(HashSet::new());
    }
    let source = preflight::source_for(admin, Operation::Operate, target.slot()).await?;
    let origin = preflight::source_identity(admin, source).await?;
    // All transactions below this id have ended before the position that is read next.
    let oldest_open = "select pg_snapshot_xmin(pg_current_snapshot())::text::bigint";
    let below: i64 = admin.query(WHAT, Operation::Operate, oldest_open, &[]).await?[0].get(0);
    let end = preflight::end_of(admin, source, target.slot()).await?;
    if source == Source::Wal {
        admin.query(WHAT, Operation::Operate, prune::delivered::WRITE_WAL, &[]).await?;
    }
    let deadline = Instant::now() + READ_TIMEOUT;
    let ids: HashSet<_> = loop {
        match ask_relay().await.filter(|answer| answer.origin == origin) {
            Some(answer) if answer.read >= end => break answer.ids.into_iter().collect(),
            Some(_) if Instant::now() < deadline => tokio::time::sleep(READ_POLL).await,
            _ => return Ok(HashSet::new()),
        }
    };
    // Unlike an acknowledgement, the answer does not follow a check of the coverage.
    let inspection = preflight::inspect(admin, target).await?;
    let gaps = inspection.gaps();
    if inspection.check(target).and(inspection.check_backfill_done(target)).is_err() {
        return Ok(HashSet::new());
    }
    rows.retain(|row| row.xid < below && gap_of(&gaps, row.relation, row.xid).is_none());
    for row in rows.into_iter().filter(|row| row.id.as_ref().is_some_and(|id| !ids.contains(id))) {
        row.proof = RowProof::Passed;
    }
    Ok(ids)
}
