//! Moves the slot past WAL that was written while its publication did not exist.
//!
//! PostgreSQL 18 skips such WAL by itself, while older versions fail on it forever. They do not report where
//! it ends, so the position is found by binary search on temporary copies of the slot.

use std::time::Duration;

use postrider_relay::Lsn;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight;
use crate::sql::quote::{double_quoted, literal};
use crate::sql::target::RelayTarget;

const WHAT: &str = "skip the WAL that was written without the publication";

/// Each probe reads the WAL from the slot's `restart_lsn`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Finds the first position from which the inactive slot can be decoded again, and records the transactions
/// before it as a gap. The caller then advances the slot. Needs one free replication slot.
pub async fn end_of_undecodable_wal(admin: &Admin, target: &RelayTarget) -> Result<Lsn, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    inspection.check(target)?;
    let end = inspection.wal_lsn;
    let Lsn(mut low) = inspection.slot_position().unwrap_or(end);
    let Lsn(mut high) = end;
    while low < high {
        let middle = low.midpoint(high);
        if decodes(admin, target, Lsn(middle), end).await? {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    // A backfill that was copied after that position already includes these transactions.
    let position = Lsn(low);
    preflight::record_slot_gap(admin, target.slot(), &format!("(existing_lsn >= '{position}') is not true"))
        .await?;
    Ok(position)
}

async fn decodes(admin: &Admin, target: &RelayTarget, from: Lsn, to: Lsn) -> Result<bool, Error> {
    let (slot, publication) = (literal(target.slot()), literal(&double_quoted(target.publication())));
    let copy = "'postrider_probe_' || pg_backend_pid()";
    let probe = format!(
        "select pg_copy_logical_replication_slot({slot}, {copy}, true);
         select pg_replication_slot_advance({copy}, '{from}');
         select count(*) from pg_logical_slot_peek_binary_changes({copy}, '{to}', 10000,
           'proto_version', '1', 'publication_names', {publication});
         select pg_drop_replication_slot({copy})"
    );
    let decodes = async {
        match admin.0.client.batch_execute(&probe).await {
            // The server drops the temporary copy after an error.
            Err(error) if error.code().is_some_and(|code| code.code() == "42704") => Ok(false),
            result => result.map(|()| true),
        }
    };
    admin.with_timeout(WHAT, Operation::Replicate, PROBE_TIMEOUT, decodes).await
}
