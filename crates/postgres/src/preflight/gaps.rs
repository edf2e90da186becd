//! Reports the gaps and other coverage problems that do not stop the relay.

use std::collections::BTreeSet;

use super::checks::RECOVER;
use super::inspect::Inspection;
use crate::error::{FatalProblem, Reason};
use crate::preflight::coverage::gap::{Gap, GapCause};
use crate::sql::target::RelayTarget;

impl Inspection {
    /// The open gaps of the slot.
    pub fn gaps(&self) -> Vec<Gap> {
        if let Some(coverage) = &self.coverage {
            return coverage.gaps.clone();
        }
        // Until `init` upgrades the schema, only a replaced slot is recorded.
        let gap = self.record.as_ref().and_then(|record| {
            let (from, to) = (record.gap_from.as_ref()?.parse().ok()?, record.gap_to.as_ref()?.parse().ok());
            Some(Gap {
                cause: GapCause::SlotReplaced,
                table: None,
                relation: None,
                name: None,
                from,
                to,
                at: None,
            })
        });
        gap.into_iter().collect()
    }

    /// Names the target's source in messages, such as `the slot postrider`.
    pub fn source_name(&self, target: &RelayTarget) -> String {
        format!("the {} {}", self.source().kind().reader_name(), target.slot())
    }

    /// Fails if there is a gap. A gap does not prevent the relay from running.
    pub fn check_no_gap(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let causes: BTreeSet<String> = self.gaps().iter().map(Gap::to_string).collect();
        if causes.is_empty() {
            return Ok(());
        }
        let what = format!("{} has a gap ({})", self.source_name(target), Vec::from_iter(causes).join("; "));
        let why = "some events may not have been sent, and prune keeps their rows; postrider recover sends them from \
            the table, and postrider recover --dismiss --yes accepts their loss";
        Err(FatalProblem::new(Reason::ExistingRows, what, why).fix(RECOVER))
    }

    /// Describes each coverage problem that a running relay should log.
    pub fn coverage_warnings(&self, target: &RelayTarget) -> Vec<String> {
        let children = self.coverage.as_ref().and_then(|coverage| coverage.check_no_children().err());
        let slot = self.poller().and_then(|poller| poller.check_no_slot(target).err());
        let problems =
            [slot, self.check_no_gap(target).err(), self.check_not_renamed(target).err(), children];
        problems.into_iter().flatten().map(|problem| format!("{}: {}", problem.what, problem.why)).collect()
    }
}
