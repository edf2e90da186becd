//! Findings that apply only to the polling source.

use std::time::Duration;

use super::{Finding, FindingCode};
use crate::connect::admin::Admin;
use crate::connect::privileges;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight;
use crate::preflight::coverage::poller::PollerFacts;
use crate::sql::quote::{literal, quoted};
use crate::sql::target::RelayTarget;

const WHAT: &str = "examine the polling source";
/// A backlog is reported once its oldest event has waited this long.
const BACKLOG_SECONDS: f64 = 60.0;
/// A transaction that keeps its numbers for this long is not just committing.
const COMMIT_TIME: Duration = Duration::from_secs(1);

const LACKS_PRIVILEGE: &str = "
select from (values ('poller', 'select'), ('poller', 'update'), ('captured', 'select'), ('captured', 'delete'),
    ('captured_seq_seq', 'select')) n (name, privilege)
where not has_table_privilege('postrider.' || name, privilege)";

/// Lists the relays that have triggers but no record, and those other than $1 that are inactive and have a backlog.
const UNATTENDED: &str = "
select t.owner from (select distinct owner from postrider.capture_triggers(null)) t, postrider.polling_status(t.owner) status
where status is null or (t.owner <> $1 and status -> 'leased' = 'false' and status -> 'pending_events' > '0')";

pub(super) async fn lacks_polling_privilege(admin: &Admin) -> Result<bool, Error> {
    admin.exists(WHAT, Operation::Poll, LACKS_PRIVILEGE, &[]).await
}

pub(super) async fn polling_findings(
    admin: &Admin,
    target: &RelayTarget,
    poller: &PollerFacts,
) -> Result<Vec<Finding>, Error> {
    let mut findings = Vec::new();
    if lacks_polling_privilege(admin).await? {
        let role = quoted(&admin.0.server.user);
        let what =
            format!("role {role} lacks a privilege on postrider.poller, postrider.captured or its sequence");
        let why = "the relay keeps its lease and reads its events there";
        let grants = privileges::polling_grants(&role);
        findings.push(Finding::error(FindingCode::MissingRight, what, why).fixes(grants));
    }
    if let Err(problem) = poller.check_no_slot(target) {
        findings.push(Finding::nonfatal(problem));
    }
    findings.extend(preflight::polling_warnings(admin).await?.into_iter().map(Finding::nonfatal));
    if poller.oldest_pending_seconds > BACKLOG_SECONDS {
        let PollerFacts { pending_events, oldest_pending_seconds, .. } = poller;
        let what = format!(
            "{pending_events} {} pending, the oldest for {oldest_pending_seconds:.0} s",
            if *pending_events == 1 { "event is" } else { "events are" }
        );
        let why = "postrider.captured grows while the relay is stopped or falling behind";
        let fix = if poller.leased { "postrider status" } else { "postrider run" };
        findings.push(Finding::warning(FindingCode::SlotFilling, what, why).fix(fix));
    }
    let before = capture_writers(admin).await?;
    if !before.is_empty() {
        tokio::time::sleep(COMMIT_TIME).await;
        for (_, writer) in capture_writers(admin).await?.iter().filter(|writer| before.contains(writer)) {
            let what = format!("{writer} has numbered events but has not committed");
            let why = "later events wait until it commits or rolls back";
            findings.push(Finding::warning(FindingCode::OpenTransaction, what, why));
        }
    }
    Ok(findings)
}

/// Reports triggers whose rows no relay reads, whichever source the target uses.
pub(super) async fn unattended_triggers(admin: &Admin, target: &RelayTarget) -> Result<Vec<Finding>, Error> {
    if !preflight::has_polling_schema(admin).await? {
        return Ok(Vec::new());
    }
    let rows = admin.query(WHAT, Operation::Poll, UNATTENDED, &[target.slot()]).await?;
    let finding = |slot: &str| {
        let what = format!("triggers capture events for the polling relay {slot}, which is not running");
        let why = "postrider.captured grows until that relay runs; if it is retired, the fix removes its triggers and \
            discards its pending events";
        let fix = format!("select postrider.stop_polling({}, discard_pending => true)", literal(slot));
        Finding::warning(FindingCode::SlotFilling, what, why).fix(fix)
    };
    Ok(rows.iter().map(|row| finding(row.get("owner"))).collect())
}

async fn capture_writers(admin: &Admin) -> Result<Vec<(String, String)>, Error> {
    let statement = "select key, value from jsonb_each_text(postrider.capture_writers())";
    let rows = admin.query(WHAT, Operation::Poll, statement, &[]).await?;
    Ok(rows.iter().map(|row| (row.get("key"), row.get("value"))).collect())
}
