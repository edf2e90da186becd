//! Waits until relays have passed the events that are committed now.

use std::time::{Duration, Instant};

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::prune::delivered::WRITE_WAL;
use postrider_postgres::{Admin, Error, Source, preflight};
use postrider_relay::Lsn;
use tokio::time::sleep;

const WHAT: &str = "follow the decision";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until these relays have delivered or stored all committed events. Returns those that have not after `limit`.
pub(crate) async fn wait_for_backlogs(
    admin: &Admin,
    slots: Vec<String>,
    limit: Duration,
) -> Result<Vec<String>, Error> {
    let (deadline, mut ends) = (Instant::now() + limit, Vec::new());
    for slot in &slots {
        ends.push(preflight::source_end(admin, slot).await?);
    }
    if !slots.is_empty() {
        admin.query(WHAT, Operation::Operate, WRITE_WAL, &[]).await?;
    }
    loop {
        let mut behind = Vec::new();
        for (slot, end) in slots.iter().zip(&ends) {
            if !has_passed(admin, slot, *end).await? {
                behind.push(slot.clone());
            }
        }
        if behind.is_empty() || Instant::now() >= deadline {
            return Ok(behind);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the relay has no unfinished backfill, and no event left to read before this position. A missing or invalidated
/// slot has none, because its replacement starts later.
async fn has_passed(admin: &Admin, slot: &str, end: Lsn) -> Result<bool, Error> {
    let source = preflight::source_for(admin, Operation::Operate, slot).await?;
    let statement = format!(
        "select from postrider.relay r
         where r.slot = $1 and (r.existing_sent < r.existing_rows) is not true and ({} >= '{end}' or {} and not exists (
           select from pg_replication_slots
           where slot_name = $1 and database = current_database() and wal_status is distinct from 'lost'))",
        source.confirmed_sql(slot),
        source == Source::Wal
    );
    admin.exists(WHAT, Operation::Operate, &statement, &[slot]).await
}
