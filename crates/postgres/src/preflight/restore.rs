//! What a restored or copied database needs before a relay continues in it.

use std::time::Duration;

use super::lost_discards::execute_lost_discards;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::connect::timeline::Primary;
use crate::error::Error;
use crate::preflight::inspect::Inspection;
use crate::sql::quote::literal;

const WHAT: &str = "renumber the restored quarantine";
/// Renumbering updates every row of the quarantine twice.
const RENUMBER_TIMEOUT: Duration = Duration::from_secs(3600);

const HAS_FOREIGN_POSITIONS: &str = include_str!("restore/has_foreign_positions.sql");
const HAS_FOREIGN_REQUESTS: &str = include_str!("restore/has_foreign_requests.sql");
const DELETE_FOREIGN_REQUESTS: &str = include_str!("restore/delete_foreign_requests.sql");

/// A custom role may have no privilege on `postrider.command`. The relay then does not read the table either.
const MAY_DELETE_REQUESTS: &str = "
select from to_regclass('postrider.command') t where has_table_privilege(t, 'select') and has_table_privilege(t, 'delete')";

/// Renumbers the rows of a restore that an earlier release has recovered. Call it before streaming. If the table is
/// locked, this is left to the next session, so that the relay can report the lock.
pub async fn repair_earlier_restore(admin: &Admin, slot: &str) -> Result<(), Error> {
    match renumber_restored_rows(admin, slot).await {
        Err(error) if error.is_conflict() => Ok(()),
        result => result,
    }
}

/// Moves the slot's quarantine rows to the start of the WAL, if they were restored from a cluster whose WAL had
/// grown further. Otherwise new events would overtake them, and no request could change them.
///
/// The rows keep their order, whatever their state. The discard requests that name their old positions are
/// executed first. No relay may be streaming from the slot.
pub(crate) async fn renumber_restored_rows(admin: &Admin, slot: &str) -> Result<(), Error> {
    if admin.exists(WHAT, Operation::Relay, MAY_DELETE_REQUESTS, &[]).await? {
        execute_lost_discards(admin, slot).await?;
        if admin.exists(WHAT, Operation::Relay, HAS_FOREIGN_REQUESTS, &[slot]).await? {
            admin.execute(WHAT, Operation::Relay, DELETE_FOREIGN_REQUESTS, slot).await?;
        }
    }
    if !admin.exists(WHAT, Operation::Relay, HAS_FOREIGN_POSITIONS, &[slot]).await? {
        return Ok(());
    }
    let slot = literal(slot);
    // The indexes are negative in between, so that no new position collides with an old one.
    let statements = format!(
        "select from postrider.relay where slot = {slot} for update;
         update postrider.quarantine set index = -1 - index where slot = {slot};
         update postrider.quarantine q set commit_lsn = '0/0'::pg_lsn + n.number, index = -1 - q.index,
           command_lsn = case when q.command_lsn is not null then '0/0'::pg_lsn end
         from (select commit_lsn, row_number() over (order by commit_lsn) as number
           from postrider.quarantine where slot = {slot} group by commit_lsn) n
         where q.slot = {slot} and q.commit_lsn = n.commit_lsn"
    );
    admin
        .with_timeout(WHAT, Operation::Relay, RENUMBER_TIMEOUT, admin.0.client.batch_execute(&statements))
        .await
}

/// Whether the slot's record comes from a dump, which gives its table another OID.
pub async fn is_restored(admin: &Admin, slot: &str) -> Result<bool, Error> {
    admin
        .exists("look for a restore", Operation::Relay, include_str!("restore/is_restored.sql"), &[slot])
        .await
}

/// Records the timeline for a polling relay. Returns true if the timeline or the cluster has changed since the relay
/// last polled, or if the database was restored from a dump.
pub async fn record_polled_timeline(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let Some(Primary { system_identifier, timeline, .. }) = admin.read_primary().await? else {
        return is_restored(admin, slot).await;
    };
    let statement = include_str!("restore/record_timeline.sql");
    let parameters = [slot, &timeline.to_string(), &system_identifier.to_string()];
    Ok(admin.exists("record the timeline", Operation::Relay, statement, &parameters).await?
        || is_restored(admin, slot).await?)
}

/// Whether the slot's record was last used by another server process than this one, on this or another cluster.
/// Together with a missing slot, that is all that a restore or a copy leaves behind.
pub async fn has_moved_since(admin: &Admin, inspection: &Inspection) -> Result<bool, Error> {
    let Some(record) = &inspection.record else { return Ok(false) };
    if inspection.is_upgraded() {
        return Ok(false);
    }
    if record.system_identifier != inspection.system_identifier
        || Some(record.timeline) != inspection.timeline
    {
        return Ok(true);
    }
    let Some(checkpoint) = &record.confirmed_at else { return Ok(false) };
    let restarted = "select where pg_postmaster_start_time() > $1::timestamptz";
    admin.exists("read the server's start time", Operation::Relay, restarted, &[checkpoint]).await
}
