//! How much WAL the slot keeps, who makes it keep more, and how long it lasts.

use postrider_relay::Lsn;

use super::server_facts::ServerFacts;
use super::{Finding, FindingCode, Severity, note, warning};
use crate::preflight::inspect::Inspection;
use crate::target::{RelayTarget, literal};

/// A night without a relay should not cost the slot.
const LASTS_MIN_S: i64 = 8 * 3600;
/// A burst of writes right after a checkpoint says little about an hour.
const RATE_OVER_MIN_S: i64 = 60;
const MB: i64 = 1 << 20;

impl ServerFacts {
    pub(super) fn wal(&self, target: &RelayTarget, inspection: &Inspection) -> Vec<Finding> {
        [
            self.keeps(target, inspection),
            slot_filling(target, inspection),
            self.slot_over_limit(target, inspection),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// `max_slot_wal_keep_size`, held against what the server writes.
    fn keeps(&self, target: &RelayTarget, inspection: &Inspection) -> Option<Finding> {
        if self.keep_mb < 0 {
            let why = "while no relay runs the slot keeps all WAL, until the disk is full and the database stops; a limit \
                       sacrifices the slot first (the events stay in the table)";
            let what = "max_slot_wal_keep_size is unlimited".to_owned();
            return Some(note(
                FindingCode::KeepUnlimited,
                what,
                why,
                self.set("max_slot_wal_keep_size", "'50GB'"),
            ));
        }
        let safe = inspection.slot.as_ref().and_then(|slot| slot.safe_wal_size).unwrap_or(self.keep_mb * MB);
        let second = self.wal_bytes / self.wal_seconds.max(RATE_OVER_MIN_S);
        let lasts_s = if second > 0 { safe / second } else { i64::MAX };
        if lasts_s >= LASTS_MIN_S && self.keep_mb >= 1024 {
            return None;
        }
        let what = if lasts_s < LASTS_MIN_S {
            format!(
                "without a relay the slot {} is lost in {} at this rate: max_slot_wal_keep_size is {} MB, and the server \
                 writes {} kB of WAL a second",
                target.slot(),
                in_words(lasts_s),
                self.keep_mb,
                second >> 10
            )
        } else {
            format!("max_slot_wal_keep_size is {} MB", self.keep_mb)
        };
        // Three nights, if the disk has that.
        let gb = (second.saturating_mul(3 * LASTS_MIN_S) >> 30).max(9) + 1;
        let why = "a slot that would keep more is lost, and with it what was not sent; give it as much as the disk can spare";
        Some(warning(
            FindingCode::KeepShort,
            what,
            why,
            self.set("max_slot_wal_keep_size", &format!("'{gb}GB'")),
        ))
    }

    fn slot_over_limit(&self, target: &RelayTarget, inspection: &Inspection) -> Option<Finding> {
        let slot = inspection.slot.as_ref()?;
        (slot.wal_status.as_deref() == Some("unreserved")).then(|| {
            let what = format!("the slot {} keeps more WAL than it may", target.slot());
            let why = "the next checkpoint may lose it; let the relay run now, or raise the limit";
            let cure = self.set("max_slot_wal_keep_size", "-1");
            Finding { severity: Severity::Error, ..warning(FindingCode::SlotOverLimit, what, why, cure) }
        })
    }

    /// The slot starts where the oldest transaction began that has written something.
    pub(super) fn transactions(&self) -> Vec<Finding> {
        let open = self.transactions.iter().map(|open| {
            let who = [open.user.as_deref(), open.application.as_deref(), open.state.as_deref()];
            let who: Vec<&str> = who.into_iter().flatten().collect();
            let what = format!(
                "pid {} ({}) has a transaction open for {} s",
                open.pid,
                who.join(", "),
                open.seconds
            );
            let why =
                "the slot keeps the WAL since its beginning, and a new slot cannot be created before its end";
            let cure = vec![format!("select pg_terminate_backend({})", open.pid)];
            warning(FindingCode::OpenTransaction, what, why, cure)
        });
        let prepared = self.prepared.iter().map(|prepared| {
            let gid = literal(&prepared.gid);
            let what = format!("the transaction {gid} is prepared for {} s", prepared.seconds);
            let why = "the slot keeps the WAL since its beginning; commit it, or roll it back";
            warning(FindingCode::PreparedTransaction, what, why, vec![format!("rollback prepared {gid}")])
        });
        let hidden = (!self.sees_transactions).then(|| {
            let what = "how long others' transactions are open is not known".to_owned();
            let why = "one that is forgotten makes the slot keep WAL; with this right it is named";
            let cure = vec![format!("grant pg_read_all_stats to {}", crate::target::quoted(&self.role))];
            note(FindingCode::HiddenTransactions, what, why, cure)
        });
        open.chain(prepared).chain(hidden).collect()
    }
}

fn slot_filling(target: &RelayTarget, inspection: &Inspection) -> Option<Finding> {
    let slot = inspection.slot.as_ref()?;
    let kept = inspection.wal_lsn.0.saturating_sub(slot.restart_lsn.map(|Lsn(restart)| restart)?);
    let safe = slot.safe_wal_size?.max(0);
    (u64::try_from(safe).unwrap_or(0) < kept).then(|| {
        let what =
            format!("the slot {} keeps {kept} bytes of WAL, and {safe} more make it lost", target.slot());
        let why = "the relay does not keep up, or does not run, or a transaction is open for long";
        warning(FindingCode::SlotFilling, what, why, vec!["postrider run".to_owned()])
    })
}

/// As `3 h 10 m`.
fn in_words(seconds: i64) -> String {
    match (seconds / 3600, seconds / 60 % 60) {
        (0, minutes) => format!("{minutes} m"),
        (hours, minutes) => format!("{hours} h {minutes} m"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_told_in_hours_and_minutes() {
        assert_eq!([11_400, 59, 600].map(in_words), ["3 h 10 m", "0 m", "10 m"]);
    }
}
