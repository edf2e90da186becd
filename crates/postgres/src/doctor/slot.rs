//! Findings about what can make the relay lose its slot: the limit on retained WAL, a failover to another server, and WAL
//! that the server does not decode.

use futures_util::future::join_all;
use postrider_relay::Lsn;
use postrider_relay::internal::{Quotes, ShellCommand};

use super::server_facts::ServerFacts;
use super::{Finding, FindingCode};
use crate::connect::admin::Admin;
use crate::connect::hosts::{TWO_PRIMARIES, describe_two_primaries};
use crate::connect::server::Host;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::inspect::Inspection;
use crate::preflight::standbys::StandbyFacts;
use crate::source;
use crate::sql::quote::{comma_list, double_quoted, literal, quoted};
use crate::sql::target::RelayTarget;

/// The slot should survive an overnight outage of the relay.
const LASTS_MIN_S: i64 = 8 * 3600;
/// The shortest period over which the WAL rate is averaged, so that a burst after a checkpoint does not
/// dominate.
const RATE_OVER_MIN_S: i64 = 60;
const MB: i64 = 1 << 20;

/// Whether slot $1 is unusable, and whether it blocks synchronization. Columns that older versions lack are read
/// through JSON.
const STANDBY_SLOT: &str = "
select coalesce(s.temporary or s.wal_status = 'lost' or to_jsonb(s) ->> 'conflicting' = 'true'
    or to_jsonb(s) ->> 'invalidation_reason' is not null, false) as is_unusable,
  coalesce(to_jsonb(s) ->> 'synced' = 'false' and current_setting('sync_replication_slots', true) = 'on', false) as is_blocking
from pg_replication_slots s where s.slot_name = $1::text";

impl ServerFacts {
    /// Reports how much WAL the slot retains, and how long an outage it survives.
    pub(super) fn wal(&self, target: &RelayTarget, inspection: &Inspection) -> Vec<Finding> {
        let limit = self.retention_limit(target, inspection);
        let findings = [limit, slot_filling(target, inspection), self.slot_over_limit(target, inspection)];
        findings.into_iter().flatten().collect()
    }

    /// Compares `max_slot_wal_keep_size` with the server's WAL rate.
    fn retention_limit(&self, target: &RelayTarget, inspection: &Inspection) -> Option<Finding> {
        if self.max_slot_wal_keep_mb < 0 {
            let why = "while no relay runs, the slot retains WAL until the disk is full and the \
                database stops; with a limit the slot is invalidated instead, and the events stay in the \
                table";
            let what = "max_slot_wal_keep_size is unlimited".to_owned();
            let fixes = self.set("max_slot_wal_keep_size", "'50GB'");
            return Some(Finding::note(FindingCode::KeepUnlimited, what, why).fixes(fixes));
        }
        let safe = inspection
            .slot
            .as_ref()
            .and_then(|slot| slot.safe_wal_size)
            .unwrap_or(self.max_slot_wal_keep_mb * MB);
        let bytes_per_second =
            self.wal_bytes_since_checkpoint / self.seconds_since_checkpoint.max(RATE_OVER_MIN_S);
        let lasts_s = if bytes_per_second > 0 { safe / bytes_per_second } else { i64::MAX };
        if lasts_s >= LASTS_MIN_S && self.max_slot_wal_keep_mb >= 1024 {
            return None;
        }
        let what = if lasts_s < LASTS_MIN_S {
            format!(
                "without a relay the slot {} is lost in {} at this rate: max_slot_wal_keep_size is {} \
                 MB, and the server writes {} kB of WAL per second",
                target.slot(),
                format_duration(lasts_s),
                self.max_slot_wal_keep_mb,
                bytes_per_second >> 10
            )
        } else {
            format!("max_slot_wal_keep_size is {} MB", self.max_slot_wal_keep_mb)
        };
        // Suggest enough for 24 hours, and at least 10 GB.
        let gb = (bytes_per_second.saturating_mul(3 * LASTS_MIN_S) >> 30).max(9) + 1;
        let why = "a slot that exceeds the limit is invalidated and loses its unsent events; allow as \
            much as the disk can spare";
        let fixes = self.set("max_slot_wal_keep_size", &format!("'{gb}GB'"));
        Some(Finding::warning(FindingCode::KeepShort, what, why).fixes(fixes))
    }

    fn slot_over_limit(&self, target: &RelayTarget, inspection: &Inspection) -> Option<Finding> {
        let slot = inspection.slot.as_ref()?;
        (slot.wal_status.as_deref() == Some("unreserved")).then(|| {
            let what = format!("the slot {} retains more WAL than max_slot_wal_keep_size", target.slot());
            let why = "the next checkpoint may invalidate it; start the relay now, or raise the limit";
            let fixes = self.set("max_slot_wal_keep_size", "-1");
            Finding::error(FindingCode::SlotOverLimit, what, why).fixes(fixes)
        })
    }

    /// Reports long-running write transactions, which hold back the slot's `restart_lsn`.
    pub(super) fn transactions(&self) -> Vec<Finding> {
        let open = self.open_transactions.iter().map(|open| {
            let who = [open.user.as_deref(), open.application.as_deref(), open.state.as_deref()];
            let who = comma_list(who.into_iter().flatten());
            let what = format!("pid {} ({who}) has a transaction open for {} s", open.pid, open.seconds);
            let why =
                "the slot retains all WAL since the transaction began, and no slot can be created until \
                 it ends";
            let fix = format!("select pg_terminate_backend({})", open.pid);
            Finding::warning(FindingCode::OpenTransaction, what, why).fix(fix)
        });
        let prepared = self.prepared_transactions.iter().map(|prepared| {
            let gid = literal(&prepared.gid);
            let what = format!("the transaction {gid} has been prepared for {} s", prepared.seconds);
            let why = "the slot retains all WAL since the transaction began; commit it or roll it back";
            let fix = format!("rollback prepared {gid}");
            Finding::warning(FindingCode::PreparedTransaction, what, why).fix(fix)
        });
        let hidden = (!self.sees_transactions).then(|| {
            let what = "the role cannot see other sessions' transactions".to_owned();
            let why = "a forgotten transaction makes the slot retain WAL; with this privilege doctor \
                can identify it";
            let fix = format!("grant pg_read_all_stats to {}", quoted(&self.role));
            Finding::note(FindingCode::HiddenTransactions, what, why).fix(fix)
        });
        open.chain(prepared).chain(hidden).collect()
    }

    /// Reports whether the slot survives a failover, and whether a published commit can be lost.
    pub(super) fn standbys(
        &self,
        version: u32,
        target: &RelayTarget,
        inspection: &Inspection,
    ) -> Vec<Finding> {
        if self.standby_slots.is_empty() && self.synchronous_standby_names.is_empty() {
            return Vec::new();
        }
        let waits = inspection.standbys.has_synchronous()
            || self.synchronized_standby_slots.as_deref().is_some_and(|slots| !slots.is_empty());
        let ahead = (!waits).then(|| self.ahead(version));
        let failover = inspection.slot.as_ref().and_then(|slot| slot.failover);
        let behind = (failover == Some(false)).then(|| not_synchronized(target, inspection));
        ahead.into_iter().chain(behind).collect()
    }

    fn ahead(&self, version: u32) -> Finding {
        let why = if version >= 17 {
            "an event can be published whose commit a failover then loses; list the slots of all \
             standbys that may be promoted, and the relay waits until each has received a commit"
        } else {
            "an event can be published whose commit a failover then loses; synchronous replication prevents it, \
             and so does synchronized_standby_slots from PostgreSQL 17 on"
        };
        let fixes = if version >= 17 && !self.standby_slots.is_empty() {
            self.set("synchronized_standby_slots", &format!("'{}'", self.standby_slots.join(", ")))
        } else {
            Vec::new()
        };
        let what = "the slot may be ahead of the standbys";
        Finding::warning(FindingCode::AheadOfStandbys, what, why).fixes(fixes)
    }
}

fn slot_filling(target: &RelayTarget, inspection: &Inspection) -> Option<Finding> {
    let slot = inspection.slot.as_ref()?;
    let kept = inspection.wal_lsn.0.saturating_sub(slot.restart_lsn.map(|Lsn(restart)| restart)?);
    let safe = slot.safe_wal_size?.max(0);
    (u64::try_from(safe).unwrap_or(0) < kept).then(|| {
        let what = format!(
            "the slot {} retains {kept} bytes of WAL and is invalidated after {safe} more",
            target.slot()
        );
        let why = "the relay is stopped or falling behind, or a transaction has been open for a long time";
        Finding::warning(FindingCode::SlotFilling, what, why).fix("postrider run")
    })
}

/// Reports a slot that skips events or cannot be decoded. The finding is an error if a relay would wait. A slot that a relay is
/// reading has been checked by that relay.
pub(super) async fn decoding_finding(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Option<Finding> {
    inspection.check(target).ok()?;
    if let Err(Error::Stop(problem)) = source::require_no_repair(admin, target).await {
        return Some(Finding::fatal(*problem));
    }
    if inspection.slot_holder().is_some()
        || source::unsendable_lock(admin, target.slot()).await.ok()?.is_some()
    {
        return None;
    }
    if let Err(problem) = source::check_decodable(admin, target, inspection).await {
        return Some(Finding::fatal(problem));
    }
    let mut problem = match source::prove_slot(admin, target, inspection, None).await {
        Ok(proof) => proof.gap(target, inspection)?,
        Err(error @ Error::Outage(_)) if !error.is_too_many_connections() => {
            let why = "a relay would repeat this check, and deliver nothing until it succeeds";
            return Some(Finding::error(FindingCode::Gap, format!("failed to {error}"), why));
        }
        // Another session has just taken the slot, or another finding reports why a replication connection fails.
        Err(_) => return None,
    };
    let finding = match source::obstacle_to_recording(admin, target, inspection).await {
        Some(obstacle) => {
            problem.why = format!("a relay would first have to {obstacle}; then {}", problem.why);
            Finding::fatal(problem)
        }
        None => Finding::nonfatal(problem),
    };
    Some(Finding { cause: FindingCode::Gap, ..finding })
}

/// Formats a duration like `3 h 10 m`.
fn format_duration(seconds: i64) -> String {
    match (seconds / 3600, seconds / 60 % 60) {
        (0, minutes) => format!("{minutes} m"),
        (hours, minutes) => format!("{hours} h {minutes} m"),
    }
}

/// These findings have no executable fix, because the settings are the administrator's choice about durability.
pub(super) fn standby_settings(inspection: &Inspection) -> impl Iterator<Item = Finding> {
    let is_failover_slot = inspection.slot.as_ref().is_some_and(|slot| slot.failover == Some(true));
    let unavailable = inspection.standbys.unavailable().filter(|_| is_failover_slot);
    let blocked = unavailable
        .map(|what| Finding::error(FindingCode::BlockedByStandby, what, StandbyFacts::BLOCKED_ADVICE));
    let missing = inspection.standbys.missing_synchronous();
    let missing =
        missing.map(|what| Finding::error(FindingCode::BlockedByStandby, what, StandbyFacts::MISSING_ADVICE));
    let synchronous =
        inspection.standbys.relay_is_synchronous().filter(|_| inspection.poller().is_none()).map(|what| {
            Finding::warning(FindingCode::RelayIsSynchronous, what, StandbyFacts::SYNCHRONOUS_ADVICE)
        });
    blocked.into_iter().chain(synchronous).chain(missing)
}

/// The fix needs a replication connection (PostgreSQL manual, "Streaming Replication Protocol").
fn not_synchronized(target: &RelayTarget, inspection: &Inspection) -> Finding {
    let slot = target.slot();
    let what = format!("the slot {slot} is not synchronized to standbys");
    let why = "a failover loses the slot and its undelivered events; stop the relay to alter the slot, \
        and set sync_replication_slots = on on the standbys";
    let database = inspection.database.replace('\\', "\\\\").replace('\'', "\\'");
    let command = ShellCommand::new("psql")
        .quotes(Quotes::Double)
        .argument(&format!("dbname='{database}' replication=database"))
        .option("-c", &format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", double_quoted(slot)));
    Finding::warning(FindingCode::NotOnStandbys, what, why).fix(command)
}

/// Checks whether the relay could continue on each other host of the connection string. These findings have no executable
/// fix, because `doctor --fix` is piped to the primary. A polling relay has no `slot`.
pub(super) async fn check_other_hosts(admin: &Admin, slot: Option<&str>) -> Vec<Finding> {
    let findings = admin.other_hosts().map(|host| async move {
        check_host(admin, host, slot).await.unwrap_or_else(|error| {
            let why = format!("the relay may be unable to continue there after a failover: {error}");
            let object = if slot.is_some() { "the slot on" } else { "the host" };
            let what = format!("{object} {host} could not be checked");
            Some(Finding::warning(FindingCode::StandbySlot, what, why))
        })
    });
    join_all(findings).await.into_iter().flatten().collect()
}

async fn check_host(admin: &Admin, host: &Host, slot: Option<&str>) -> Result<Option<Finding>, Error> {
    let Some(ours) = &admin.0.primary else { return Ok(None) };
    let other = Admin::connect_any_role(&admin.0.server, host).await?;
    if let Some(theirs) = &other.0.primary {
        let what = describe_two_primaries(&admin.endpoint(), ours, host, theirs);
        return Ok((theirs != ours).then(|| Finding::warning(FindingCode::TwoPrimaries, what, TWO_PRIMARIES)));
    }
    let Some(slot) = slot else { return Ok(None) };
    if !other.0.logical {
        let what = format!("wal_level is too low on the standby {host}");
        let why = "if it is promoted, the relay cannot run, and the events written there must be recovered from the outbox \
            table; set wal_level = logical on that standby too, and restart it";
        return Ok(Some(Finding::warning(FindingCode::StandbySlot, what, why)));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_in_hours_and_minutes() {
        assert_eq!([11_400, 59, 600].map(format_duration), ["3 h 10 m", "0 m", "10 m"]);
    }
}
