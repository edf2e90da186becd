//! Finds the slots of other relays that nobody reads. One remains when `postgres.slot` is changed or `init` runs without it.

use postrider_relay::ShellCommand;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::source_kind::has_own_table;

/// Returns a warning for each such slot in this database. It has no fix, because the relay may only be stopped.
pub async fn unread_slots(admin: &Admin, own_slot: &str) -> Result<Vec<FatalProblem>, Error> {
    if !has_own_table(admin, "relay").await? {
        return Ok(Vec::new());
    }
    let statement = include_str!("unread_slots/inactive.sql");
    let rows = admin.query("look for unread slots", Operation::Relay, statement, &[own_slot]).await?;
    let warning = |row: &tokio_postgres::Row| {
        let (slot, retained): (&str, &str) = (row.get("slot"), row.get("retained"));
        let what = format!("no relay reads the slot {slot}, which retains {retained} of WAL");
        let [drop, forget] = ["postrider slot drop", "postrider slot forget"]
            .map(|program| ShellCommand::new(program).argument(slot).flags("--yes"));
        let why = format!(
            "that amount grows until its relay runs; if the relay is retired, run {drop} and {forget}"
        );
        FatalProblem::new(Reason::SlotUnrecorded, what, why)
    };
    Ok(rows.iter().map(warning).collect())
}
