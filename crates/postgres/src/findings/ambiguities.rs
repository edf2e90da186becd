//! Finds the outbox tables from which the relay would build wrong messages without noticing it.
//!
//! `init` refuses such a table. For one that a relay already reads, `doctor` fails and the relay logs a warning.

use super::{Finding, FindingCode, check_message_ids};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::sql::target::RelayTarget;
use crate::{marking, preflight, quarantine};

/// Checks the due times, the event times, the message ids and the unique indexes. This reads only the catalog.
pub async fn ambiguities(admin: &Admin, target: &RelayTarget) -> Result<Vec<Finding>, Error> {
    let due_times = quarantine::ambiguous_due_times(admin, target).await?;
    let event_times = preflight::check_event_times(admin, target).await?;
    let indexes = marking::check_pending_indexes(admin, target).await?;
    let mut findings = check_message_ids(admin, target).await?;
    for (cause, problems) in [
        (FindingCode::AmbiguousDueTime, due_times),
        (FindingCode::LocalTime, event_times),
        (FindingCode::PendingIndex, indexes),
    ] {
        findings.extend(problems.into_iter().map(|problem| Finding { cause, ..Finding::fatal(problem) }));
    }
    Ok(findings)
}

/// The [`ambiguities`] that `init` would create: all of them for a new relay, and otherwise those of the added tables.
pub async fn new_ambiguities(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    let mut found = ambiguities(admin, target).await?;
    let recorded = "select from postrider.relay where slot = $1";
    if !found.is_empty()
        && preflight::has_own_table(admin, "relay").await?
        && admin.exists("look for the relay", Operation::Create, recorded, &[target.slot()]).await?
    {
        // An old schema does not record the tables, so none counts as added.
        let added = preflight::tables::unread(admin, target).await.unwrap_or_default();
        let earlier = target.tables().iter().filter(|table| !added.contains(table)).cloned().collect();
        let known = ambiguities(admin, &target.with_tables(earlier)).await?;
        found.retain(|finding| !known.contains(finding));
    }
    let problem = |finding: Finding| {
        FatalProblem::new(Reason::MissingColumn, finding.what, finding.why).fixes(finding.cure)
    };
    Ok(found.into_iter().map(problem).collect())
}
