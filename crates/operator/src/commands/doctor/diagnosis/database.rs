//! The checks that run their own queries on the database: Postrider's objects, the polling source, and what the
//! alerts can see of the consumers' sessions.

use std::time::Duration;

use postrider_postgres::connect::privileges;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::findings::role::lacks_polling_privilege;
use postrider_postgres::preflight;
use postrider_postgres::preflight::cloud::{self, PROVIDER};
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{
    Admin, Error, FatalProblem, Finding, FindingCode, PollerFacts, Reason, RelayTarget, literal, setup,
};

/// The unlogged tables among those that hold events, cancellations or positions.
const UNLOGGED: &str = "
select c.relname::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = 'postrider' and c.relname in ('relay', 'quarantine', 'cancellation', 'existing') and c.relpersistence <> 'p'
order by 1";

/// The most objects that a finding names.
const NAMES_MAX: usize = 5;

const EXAMINE_POLLING: &str = "examine the polling source";
/// A backlog is reported once its oldest event has waited this long.
const BACKLOG_SECONDS: f64 = 60.0;
/// A transaction that keeps its numbers for this long is not just committing.
const COMMIT_TIME: Duration = Duration::from_secs(1);

/// The polling trigger's sequences that are unlogged, as before release 0.10.0, and that the current role may read.
const UNLOGGED_SEQUENCES: &str = "
select 'postrider.' || relname from pg_class
where relnamespace = to_regnamespace('postrider') and relname in ('scratch_deferred_seq', 'scratch_lastval_seq')
  and relpersistence = 'u' and has_table_privilege(oid, 'select')";

/// Lists the relays that have triggers but no record, and those other than $1 that are inactive and have a backlog.
const UNATTENDED: &str = "
select t.owner from (select distinct owner from postrider.capture_triggers(null)) t, postrider.polling_status(t.owner) status
where status is null or (t.owner <> $1 and status -> 'leased' = 'false' and status -> 'pending_events' > '0')";

/// Reports changes to Postrider's own objects.
pub(super) async fn schema_findings(admin: &Admin, target: &RelayTarget) -> Result<Vec<Finding>, Error> {
    let mut findings = Vec::new();
    for row in admin.query("examine the schema", Operation::Relay, UNLOGGED, &[]).await? {
        let table = format!("postrider.{}", row.get::<_, &str>(0));
        let finding = Finding::error(
            FindingCode::NotDurable,
            format!("{table} is unlogged"),
            "a crash or failover would empty it",
        );
        findings.push(finding.fix(format!("alter table {table} set logged")));
    }
    let changed = setup::changed_objects(admin, target).await?;
    if !changed.is_empty() {
        let names = changed[..changed.len().min(NAMES_MAX)].join(", ");
        let more = if changed.len() > NAMES_MAX { ", …" } else { "" };
        let what = format!(
            "objects in the schema postrider are missing, or they or their privileges were changed: {names}{more}"
        );
        let why =
            "the relay or the application's commits can fail; init --dry-run shows what the fix restores";
        findings.push(Finding::warning(FindingCode::Stop(Reason::NoSchema), what, why).fix("postrider init"));
    }
    Ok(findings)
}

pub(super) async fn polling_findings(
    admin: &Admin,
    target: &RelayTarget,
    poller: &PollerFacts,
    is_relay: bool,
) -> Result<Vec<Finding>, Error> {
    let mut findings = Vec::from_iter(damaged_sequence(admin).await?);
    if is_relay && lacks_polling_privilege(admin).await? {
        let role = quoted(&admin.server().user);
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

/// Reports a sequence that a promotion has left with a page of zeros. Such a sequence has no row.
async fn damaged_sequence(admin: &Admin) -> Result<Option<Finding>, Error> {
    for row in admin.query(EXAMINE_POLLING, Operation::Poll, UNLOGGED_SEQUENCES, &[]).await? {
        let sequence: &str = row.get(0);
        if !admin.exists(EXAMINE_POLLING, Operation::Poll, &format!("select from {sequence}"), &[]).await? {
            let what = format!("the unlogged sequence {sequence} is damaged");
            let why = "the application's commits with events fail; the fix replaces it and keeps all pending events";
            return Ok(Some(
                Finding::error(FindingCode::Stop(Reason::NoSchema), what, why).fix("postrider init"),
            ));
        }
    }
    Ok(None)
}

/// Reports triggers whose rows no relay reads, whichever source the target uses.
pub(super) async fn unattended_triggers(admin: &Admin, target: &RelayTarget) -> Result<Vec<Finding>, Error> {
    if !preflight::has_polling_schema(admin).await? {
        return Ok(Vec::new());
    }
    let rows = admin.query(EXAMINE_POLLING, Operation::Poll, UNATTENDED, &[target.slot()]).await?;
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
    let rows = admin.query(EXAMINE_POLLING, Operation::Poll, statement, &[]).await?;
    Ok(rows.iter().map(|row| (row.get("key"), row.get("value"))).collect())
}

/// Reports that a server with an inbox does not record the state of its sessions. The alert for a hanging handler
/// needs the start of each transaction.
pub(crate) async fn untracked_sessions(admin: &Admin) -> Result<Option<FatalProblem>, Error> {
    // A setting of this session's own role or connection does not affect the consumers.
    let statement = format!(
        "select {PROVIDER} as provider,
             case source when 'database' then quote_ident(current_database()) end as database
         from pg_settings where name = 'track_activities' and setting = 'off'
             and source in ('configuration file', 'command line', 'database') and to_regrole('postrider_consumer') is not null"
    );
    let rows = admin.query("read track_activities", Operation::Relay, &statement, &[]).await?;
    Ok(rows.first().map(|row| {
        let provider =
            row.get::<_, Option<&str>>("provider").and_then(|name| serde_json::from_value(name.into()).ok());
        let fixes = match row.get::<_, Option<&str>>("database") {
            Some(database) => vec![format!("alter database {database} reset track_activities")],
            None => cloud::set(provider, "track_activities", "on"),
        };
        let why = "the alert PostriderInboxHandlerHangs cannot see how long a handler has been running";
        FatalProblem::new(Reason::Rights, "track_activities is off", why).fixes(fixes)
    }))
}
