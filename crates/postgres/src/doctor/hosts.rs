//! Findings about the other hosts of the connection string: whether the relay could continue on each of them.

use futures_util::future::join_all;

use super::{Finding, FindingCode};
use crate::connect::admin::Admin;
use crate::connect::hosts::{TWO_PRIMARIES, describe_two_primaries};
use crate::connect::server::Host;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::quote::literal;

/// Whether slot $1 is unusable, and whether it blocks synchronization. Columns that older versions lack are read
/// through JSON.
const STANDBY_SLOT: &str = "
select coalesce(s.temporary or s.wal_status = 'lost' or to_jsonb(s) ->> 'conflicting' = 'true'
    or to_jsonb(s) ->> 'invalidation_reason' is not null, false) as is_unusable,
  coalesce(to_jsonb(s) ->> 'synced' = 'false' and current_setting('sync_replication_slots', true) = 'on', false) as is_blocking
from pg_replication_slots s where s.slot_name = $1::text";

/// These findings have no executable fix, because `doctor --fix` is piped to the primary.
pub(super) async fn check_other_hosts(admin: &Admin, slot: &str) -> Vec<Finding> {
    let findings = admin.other_hosts().map(|host| async move {
        check_host(admin, host, slot).await.unwrap_or_else(|error| {
            let why = format!("the relay may be unable to continue there after a failover: {error}");
            let what = format!("the slot on {host} could not be checked");
            Some(Finding::warning(FindingCode::StandbySlot, what, why))
        })
    });
    join_all(findings).await.into_iter().flatten().collect()
}

async fn check_host(admin: &Admin, host: &Host, slot: &str) -> Result<Option<Finding>, Error> {
    let Some(ours) = &admin.0.primary else { return Ok(None) };
    let other = Admin::connect_any_role(&admin.0.server, host).await?;
    if let Some(theirs) = &other.0.primary {
        let what = describe_two_primaries(&admin.endpoint(), ours, host, theirs);
        return Ok((theirs != ours).then(|| Finding::warning(FindingCode::TwoPrimaries, what, TWO_PRIMARIES)));
    }
    let rows = other.query("read the slot", Operation::Relay, STANDBY_SLOT, &[slot]).await?;
    let needs_recovery = "if it is promoted, undelivered events must be recovered from the outbox table; check \
                          the slot synchronization of PostgreSQL or your cluster manager";
    let (state, why) = match rows.first().map(|row| (row.get("is_unusable"), row.get("is_blocking"))) {
        None => ("is missing", needs_recovery.to_owned()),
        Some((_, true)) => (
            "is not synchronized",
            format!(
                "the standby has its own slot of that name, usually from its time as the primary, which blocks \
                 synchronization and retains WAL; on that standby only, run select pg_drop_replication_slot({})",
                literal(slot)
            ),
        ),
        Some((true, false)) => ("is invalidated or not yet usable", needs_recovery.to_owned()),
        Some((false, false)) => return Ok(None),
    };
    let what = format!("the slot {slot} {state} on the standby {host}");
    Ok(Some(Finding::warning(FindingCode::StandbySlot, what, why)))
}
