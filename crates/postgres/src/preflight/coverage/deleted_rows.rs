//! Keeps a gap open if a recovery may have missed events, because their rows were deleted or they had none.
//!
//! The rule is under "Deleted rows" in `sql/coverage.sql`. A schema that `init` has not upgraded yet lacks those functions.

use std::collections::BTreeSet;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::coverage::gap::{Gap, Repaired};
use crate::preflight::inspect::Inspection;
use crate::sql::quote::literal;
use crate::sql::target::{Marking, RelayTarget};

impl Inspection {
    /// Returns `None` if the relay is not recorded, or if the schema lacks the rule.
    pub(crate) fn repaired_gaps(&self) -> Option<&[Repaired]> {
        self.coverage.as_ref()?.repaired.as_deref()
    }

    /// The gaps that no recovery can close. They hold nothing back, because their remaining rows have been sent.
    pub fn unrecoverable_gaps(&self) -> Vec<Gap> {
        let repaired = self.repaired_gaps().unwrap_or_default().iter();
        repaired.filter(|repaired| repaired.is_lost).map(|repaired| repaired.gap.clone()).collect()
    }

    /// Fails if there is such a gap. It does not prevent the relay from running.
    pub fn check_no_loss(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let causes: BTreeSet<String> = self.unrecoverable_gaps().iter().map(Gap::to_string).collect();
        if causes.is_empty() {
            return Ok(());
        }
        let causes = Vec::from_iter(causes).join("; ");
        let what = format!("{} has a gap in which events may be lost ({causes})", self.source_name(target));
        let messages = if target.reads_messages { "logical messages cannot be read again, or " } else { "" };
        let why = format!(
            "the rows that remain in the outbox were sent, but {messages}rows may have been deleted before that; compare the \
             consumers with the application's data, and then dismiss the gap"
        );
        Err(FatalProblem::new(Reason::ExistingRows, what, why).fix("postrider recover --dismiss --yes"))
    }
}

/// A statement that must precede the closing of gaps in the same transaction.
///
/// With `outbox.delete_published`, a deleted row is a published one.
pub(crate) fn note_repair(
    inspection: &Inspection,
    target: &RelayTarget,
    only_copied: bool,
) -> Option<String> {
    let (slot, has_messages) = (literal(target.slot()), target.reads_messages);
    (inspection.repaired_gaps().is_some() && (has_messages || target.marking != Some(Marking::Delete)))
        .then(|| format!("select postrider.note_repaired_gaps({slot}, {only_copied}, {has_messages})"))
}

/// Decides about the gaps that are being watched, and otherwise records the counts that belong to a new checkpoint.
pub(crate) async fn review(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    has_new_checkpoint: bool,
) -> Result<(), Error> {
    let Some(repaired) = inspection.repaired_gaps() else { return Ok(()) };
    if has_new_checkpoint || repaired.iter().any(|repaired| !repaired.is_lost) {
        let statement = "select postrider.review_deletions($1)";
        admin.execute("count the deleted rows", Operation::Relay, statement, target.slot()).await?;
    }
    Ok(())
}

/// Records the present counts unless there are any, so that what was deleted before the set-up or the upgrade keeps no gap open.
/// While a gap is already open, those rows may have been its events, so they are not excused.
pub async fn start_counting_deletions(admin: &Admin, slot: &str) -> Result<(), Error> {
    let statement = "
        update postrider.relay set coverage = coverage || jsonb_build_object('deletions',
          postrider.known_deletions(null) || jsonb_build_object('counts', (
            select coalesce(jsonb_object_agg(relation, jsonb_build_array(present, present)), '{}')
            from jsonb_object_keys(coverage -> 'relations') relation, pg_stat_get_tuples_deleted(relation::oid) present
            where present > 0)))
        where slot in (
          select slot from postrider.relay where slot = $1 and not coverage ? 'deletions' and gap_from is null
          for update skip locked)";
    admin.execute("count the deleted rows", Operation::Relay, statement, slot).await.map(drop)
}

/// Closes the gaps of [`Inspection::unrecoverable_gaps`].
pub async fn dismiss_losses(admin: &Admin, slot: &str) -> Result<(), Error> {
    let statement = "update postrider.relay set coverage = coverage - 'repaired' where slot = $1 and coverage ? 'repaired'";
    admin.execute("dismiss the gaps", Operation::Relay, statement, slot).await.map(drop)
}

/// Records rows that Postrider itself has deleted. `deleted` is a JSON object with their number for each table OID.
///
/// If a relay's row stays locked, the rows remain unexplained, which can only keep a gap open.
pub async fn excuse_deletions(admin: &Admin, deleted: &str) -> Result<(), Error> {
    const WHAT: &str = "record the deleted rows";
    let is_installed = "select from pg_proc p join pg_namespace n on n.oid = p.pronamespace
        where n.nspname = 'postrider' and p.proname = 'excuse_deletions'";
    if !admin.exists(WHAT, Operation::Relay, is_installed, &[]).await? {
        return Ok(());
    }
    let statement = "select postrider.excuse_deletions($1::text::jsonb)";
    match admin.execute(WHAT, Operation::Relay, statement, deleted).await {
        Err(error) if error.is_conflict() => Ok(()),
        result => result.map(drop),
    }
}
