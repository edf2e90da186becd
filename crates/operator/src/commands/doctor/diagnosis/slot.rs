//! Findings about what can make the relay lose its slot: the limit on retained WAL, and WAL that the server does not decode.

use postrider_postgres::sql::quote::{comma_list, quoted};
use postrider_postgres::{Admin, Error, Finding, FindingCode, Inspection, RelayTarget, literal, source};
use postrider_relay::Lsn;

use super::server_facts::ServerFacts;

/// The slot should survive an overnight outage of the relay.
const LASTS_MIN_S: i64 = 8 * 3600;
/// The shortest period over which the WAL rate is averaged, so that a burst after a checkpoint does not
/// dominate.
const RATE_OVER_MIN_S: i64 = 60;
/// A lower limit is reported even on an idle server. It is the default of `max_wal_size`, which one bulk load or index build
/// can write within minutes.
const KEEP_MIN_MB: i64 = 1024;
/// The suggested limit covers an outage of a day at the current rate, so that it still passes when the rate has tripled.
const SUGGESTED_LASTS_S: i64 = 3 * LASTS_MIN_S;
/// The smallest limit to suggest, because the rate may have been measured in a quiet period.
const SUGGESTED_MIN_GB: i64 = 10;
const MB: i64 = 1 << 20;
const GB: i64 = 1 << 30;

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
            return Some(Finding::warning(FindingCode::KeepUnlimited, what, why).fixes(fixes));
        }
        let safe = inspection
            .slot
            .as_ref()
            .and_then(|slot| slot.safe_wal_size)
            .unwrap_or(self.max_slot_wal_keep_mb * MB);
        let bytes_per_second =
            self.wal_bytes_since_checkpoint / self.seconds_since_checkpoint.max(RATE_OVER_MIN_S);
        let lasts_s = if bytes_per_second > 0 { safe / bytes_per_second } else { i64::MAX };
        if lasts_s >= LASTS_MIN_S && self.max_slot_wal_keep_mb >= KEEP_MIN_MB {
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
        let gb = (bytes_per_second.saturating_mul(SUGGESTED_LASTS_S) / GB + 1).max(SUGGESTED_MIN_GB);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_in_hours_and_minutes() {
        assert_eq!([11_400, 59, 600].map(format_duration), ["3 h 10 m", "0 m", "10 m"]);
    }
}
