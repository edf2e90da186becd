//! `postrider slot adopt`: accepts a slot that the relay refuses because it is not the recorded one.

use std::process::ExitCode;

use anyhow::bail;
use postrider_config::Config;
use postrider_postgres::{Admin, Continuity, RelayTarget, source};
use postrider_service::run::recovery::driver::Driver;
use postrider_service::run::recovery::plan::{Policy, Step};
use postrider_terminal::{notice, print, print_json};
use serde::Serialize;

use crate::exit::EXIT_USAGE;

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
    config: &Config,
    admin: &Admin,
    target: &RelayTarget,
    yes: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let slot = target.slot();
    let driver = Driver::new(config, Policy::Adopt);
    let (step, seen) = driver.preview(admin, target).await?;
    let problem = match (step, &seen.problem) {
        (Step::Done, _) if json => {
            return print_json(&AdoptJson { slot, adopted: false, gap: false }).map(|()| ExitCode::SUCCESS);
        }
        (Step::Done, _) => {
            print(&format!("slot {slot}: already recorded, nothing to adopt\n"))?;
            return Ok(ExitCode::SUCCESS);
        }
        (Step::Adopt, Some(problem)) => problem,
        _ => return Err(seen.into_error().into()),
    };
    let continuity = source::assess_slot(admin, target, &seen.inspection).await?;
    let proof = match continuity {
        Continuity::Gap => None,
        _ => Some(Box::pin(source::prove_slot(admin, target, &seen.inspection, None)).await?),
    };
    let gap = proof.as_ref().is_none_or(|proof| proof.gap(target, &seen.inspection).is_some());
    let effect = if gap {
        "the slot may skip events, so adopting it records a gap, which `postrider recover` repairs from the outbox"
    } else if proof == Some(source::SlotProof::Proven) {
        "the slot skips no row that is in the outbox, so adopting it records no gap"
    } else {
        "the slot's position is right, so adopting it records no gap; its snapshot could not be checked"
    };
    if yes {
        match driver.run(admin, target, None).await? {
            (Step::Done, _) => {}
            (Step::StandBy(holder), _) => {
                bail!(
                    "adopt the slot {slot}: server pid {} is reading it; stop that and try again",
                    holder.pid()
                )
            }
            (_, seen) => return Err(seen.into_error().into()),
        }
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
