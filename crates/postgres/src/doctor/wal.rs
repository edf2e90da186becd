//! Findings about WAL retention: how much the slot retains, why, and how long an outage it survives.

use postrider_relay::Lsn;

use super::server_facts::ServerFacts;
use super::{Finding, FindingCode};
use crate::preflight::inspect::Inspection;
use crate::sql::quote::{comma_list, literal};
use crate::sql::target::RelayTarget;

/// The slot should survive an overnight outage of the relay.
const LASTS_MIN_S: i64 = 8 * 3600;
/// The shortest period over which the WAL rate is averaged, so that a burst after a checkpoint does not
/// dominate.
const RATE_OVER_MIN_S: i64 = 60;
const MB: i64 = 1 << 20;

impl ServerFacts {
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
            let fix = format!("grant pg_read_all_stats to {}", crate::sql::quote::quoted(&self.role));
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
