//! `postrider slot adopt`: accepts a slot that the relay refuses because it is not the recorded one.

use std::process::ExitCode;

use anyhow::ensure;
use postrider_postgres::{Admin, Continuity, Error, Reason, RelayTarget};
use serde::Serialize;

use crate::commands::EXIT_USAGE;
use crate::output::{notice, print, print_json};

/// The output of `slot adopt --json`.
#[derive(Serialize)]
struct AdoptJson<'a> {
    slot: &'a str,
    /// False without `--yes`, and if the slot was already the recorded one.
    adopted: bool,
    /// Whether adopting the slot records a gap.
    gap: bool,
}

pub(super) async fn adopt(
    admin: &Admin,
    target: &RelayTarget,
    yes: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let slot = target.slot();
    let inspection = admin.inspect(target).await?;
    let problem = match inspection.check(target) {
        Ok(()) if json => return print_json(&AdoptJson { slot, adopted: false, gap: false }),
        Ok(()) => {
            print(&format!("slot {slot}: already recorded, nothing to adopt\n"))?;
            return Ok(ExitCode::SUCCESS);
        }
        Err(problem) if matches!(problem.reason, Reason::SlotElsewhere | Reason::SlotReplaced) => problem,
        Err(problem) => return Err(Error::from(problem).into()),
    };
    let continuity = admin.assess_slot(target, &inspection).await?;
    let gap = continuity == Continuity::Gap;
    let effect = if gap {
        "the slot may skip events, so adopting it records a gap, which `postrider recover` repairs from the outbox"
    } else {
        "the slot skips no row that is in the outbox, so adopting it records no gap"
    };
    if yes {
        let adopted = admin.adopt_slot(target, &inspection, continuity).await?;
        ensure!(adopted, "adopt the slot {slot}: it changed meanwhile; stop whatever reads it and try again");
        if !json {
            print(&format!("found: {}\nslot {slot}: adopted; {effect}\n", problem.what))?;
        }
    } else {
        notice(&format!("{}; {effect}; add --yes to confirm", problem.what));
    }
    if json {
        print_json(&AdoptJson { slot, adopted: yes, gap })?;
    }
    Ok(ExitCode::from(if yes { 0 } else { EXIT_USAGE }))
}
