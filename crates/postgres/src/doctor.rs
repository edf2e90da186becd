//! The PostgreSQL checks of `postrider doctor`: problems that stop the relay, and risks for the future.

mod database;
mod failover;
pub(crate) mod rehearsal;
mod server_facts;
mod slot;
mod values;

use tokio::time::timeout;

use self::database::{lacks_polling_privilege, polling_findings, schema_findings, unattended_triggers};
use self::failover::{FailoverFlag, check_other_hosts, standby_settings};
use self::server_facts::{ServerFacts, server_facts};
use self::slot::decoding_finding;
use crate::connect::admin::Admin;
use crate::connect::privileges;
use crate::connect::replication::ReplicationConnection;
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason};
use crate::marking::keeps_receipts;
use crate::preflight::cloud;
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;
use crate::source::watch::Room;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;
use crate::{operator, preflight, source};

pub use database::{check_message_ids, foreign_logins, untracked_sessions};
pub use rehearsal::{check_feature, rehearse_delivery, rehearse_feature};
pub use values::{check_filter_values, check_further_marks, check_status_values};

const CONNECT: &str = "connect for replication";

/// Runs all checks and returns the findings, most serious first. `columns` are required in every outbox
/// table. `wants_failover` says whether the slot is meant to have the failover flag.
pub async fn doctor(
    admin: &Admin,
    target: &RelayTarget,
    columns: &[&str],
    wants_failover: bool,
) -> Result<Vec<Finding>, Error> {
    let facts = server_facts(admin, target, columns).await?;
    let mut findings = facts.check_privileges();
    let source = match preflight::source_for(admin, Operation::Relay, target.slot()).await {
        // Only a database with the polling tables requires a privilege here.
        Err(Error::Stop(_)) if !findings.is_empty() => Source::Polling,
        source => source?,
    };
    let mut is_slot_active = false;
    if source == Source::Wal {
        // The checks below would advise setting up the WAL source.
        if let Ok(inspection) = preflight::inspect(admin, target).await {
            if let Some(problem) = source::dropped_polling_schema(admin, target, &inspection, false).await? {
                return Ok(vec![Finding::fatal(problem)]);
            }
            is_slot_active = inspection.slot_holder().is_some();
        }
        preflight::require_direct_connection(admin).await?;
    } else {
        // The other checks may be unable to read these tables.
        let problems = preflight::own_table_problems(admin).await?;
        if !problems.is_empty() {
            findings.extend(problems.into_iter().map(Finding::fatal));
            return Ok(findings);
        }
    }
    match preflight::inspect(admin, target).await {
        Ok(inspection) => {
            let actual = inspection.slot.as_ref().and_then(|slot| slot.failover);
            let flag = FailoverFlag { actual, wanted: wants_failover };
            findings.extend(preflight_findings(admin, target, &inspection).await);
            if let Some(poller) = inspection.poller() {
                findings.extend(polling_findings(admin, target, poller).await?);
            } else {
                findings.extend(Box::pin(decoding_finding(admin, target, &inspection)).await);
                findings.extend(facts.wal(target, &inspection));
                findings.extend(facts.standbys(admin, target.slot(), flag, &inspection));
            }
            findings.extend(standby_settings(&inspection));
            findings.extend(unattended_triggers(admin, target).await?);
            findings.extend(
                check_other_hosts(admin, Some(target.slot()).filter(|_| source == Source::Wal), flag).await,
            );
        }
        // The missing privilege is already among the findings.
        Err(Error::Stop(problem)) if problem.reason == Reason::Rights && !findings.is_empty() => {}
        Err(error) => return Err(error),
    }
    if source == Source::Wal {
        findings.extend(replication_finding(admin, &facts, is_slot_active).await);
        findings.extend(facts.slot_settings());
        findings.extend(facts.transactions());
    }
    findings.extend(schema_findings(admin, target).await?);
    findings.extend(facts.tables(target));
    findings.extend(check_message_ids(admin, target).await?);
    findings.extend(facts.settings());

    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    Ok(findings)
}

/// Runs the checks that the relay and the operator commands apply before they start.
async fn preflight_findings(admin: &Admin, target: &RelayTarget, inspection: &Inspection) -> Vec<Finding> {
    let startup = inspection.check(target).and(inspection.check_backfill_done(target));
    let mut findings = Vec::from_iter(startup.err().map(Finding::fatal));
    if let Err(Error::Stop(problem)) = source::check_not_blocked(admin, target.slot(), inspection).await {
        findings.push(Finding::fatal(*problem));
    }
    if inspection.check(target).is_ok()
        && let Err(Error::Stop(problem)) = operator::check_relay_reads_requests(admin, target).await
    {
        findings.push(Finding::nonfatal(*problem));
    }
    let children = inspection.coverage.as_ref().and_then(|coverage| coverage.check_no_children().err());
    for problem in inspection.check_no_gap(target).err().into_iter().chain(children) {
        findings.push(Finding { cause: FindingCode::Gap, ..Finding::nonfatal(problem) });
    }
    let columns = inspection.check_generated_columns(target).and(inspection.check_payload_type(target));
    findings.extend(columns.and(inspection.check_id_type(target)).err().map(Finding::fatal));
    findings
}

/// Opens and closes a replication connection. Managed servers grant replication in ways that the catalog does not show.
async fn try_replication(admin: &Admin) -> Result<(), WireError> {
    let connecting = timeout(admin.0.server.connect_timeout, ReplicationConnection::open(admin));
    connecting.await.map_err(|_| WireError::connection("no answer in time"))?.map(drop)
}

/// Explains why a replication connection fails. A lack of room is only a warning while a relay is streaming.
async fn replication_finding(admin: &Admin, facts: &ServerFacts, is_slot_active: bool) -> Option<Finding> {
    let error = try_replication(admin).await.err()?;
    let finding = match &error {
        WireError::Server { code, message } if code == "53300" => {
            let severity = if is_slot_active { Severity::Warning } else { Severity::Error };
            // 53300 also covers other connection limits. The setting's name appears untranslated in the
            // message.
            let finding = if message.contains("max_wal_senders") {
                let what = format!("the server has no room for another walsender: {message}");
                let why = "the relay cannot connect or reconnect; changing the setting requires a restart";
                let fix = facts.set("max_wal_senders", &(facts.max_wal_senders + 10).max(20).to_string());
                Finding::warning(FindingCode::NoWalsender, what, why).fixes(fix.into_iter().take(1))
            } else {
                let what = format!("failed to {CONNECT}: {message}");
                let finding = Finding::warning(
                    FindingCode::Stop(Reason::Login),
                    what,
                    "the relay needs several connections",
                );
                finding.fixes(rehearsal::connection_limit_fixes(admin, 1).await.unwrap_or_default())
            };
            Finding { severity, ..finding }
        }
        _ => match sqlstate::replication(CONNECT, &error, &admin.0.server) {
            Error::Stop(problem) if problem.reason == Reason::Rights && !problem.cure.is_empty() => {
                let cure = vec![cloud::replicate(facts.provider, &quoted(&admin.0.server.user))];
                Finding { cause: FindingCode::Replication, cure, ..Finding::fatal(*problem) }
            }
            Error::Stop(problem) => Finding::fatal(*problem),
            other => no_replication(&other.to_string()),
        },
    };
    Some(finding)
}

/// The finding for a server that accepts SQL connections but no replication connection.
fn no_replication(failed: &str) -> Finding {
    let why = format!(
        "streaming needs a replication connection, which a proxy or firewall may be blocking; {}",
        sqlstate::POLLING_HINT
    );
    let what = format!("failed to {failed}");
    Finding::error(FindingCode::Replication, what, why)
}

/// Checks that a standby relay could use PostgreSQL if it became the active one. A relay first uses some privileges and the
/// replication login when it has the slot or the lease.
pub async fn check_takeover(admin: &Admin, target: &RelayTarget) -> Result<Room, Error> {
    let facts = server_facts(admin, target, &[]).await?;
    if let Some(finding) =
        facts.check_privileges().into_iter().find(|found| found.severity == Severity::Error)
    {
        return Err(FatalProblem::new(Reason::Rights, finding.what, finding.why).fixes(finding.cure).into());
    }
    if target.marking().is_some() {
        // A relay that cannot write its receipts acknowledges nothing.
        keeps_receipts(admin).await?;
    }
    let (server, role) = (&admin.0.server, quoted(&facts.role));
    if preflight::source(admin, target.slot()).await? == Source::Polling {
        if lacks_polling_privilege(admin).await? {
            let what = format!("role {role} lacks a privilege for polling");
            let why = "the relay keeps its lease and reads its events in the schema postrider";
            return Err(FatalProblem::new(Reason::Rights, what, why)
                .fixes(privileges::polling_grants(&role))
                .into());
        }
        return Ok(Room::Enough);
    }
    let Err(error) = try_replication(admin).await else { return Ok(Room::Enough) };
    // The active relay may be using the last walsender, which it frees when it stops.
    if let WireError::Server { code, message } = &error
        && code == "53300"
    {
        let may = "select from pg_roles where rolname = session_user and (rolreplication or rolsuper)";
        if facts.provider.is_some() || admin.exists(CONNECT, Operation::Relay, may, &[]).await? {
            // The setting's name is not translated.
            return Ok(if message.contains("max_wal_senders") { Room::Enough } else { Room::AtLimit });
        }
    }
    let fix = cloud::replicate(facts.provider, &quoted(&server.user));
    Err(sqlstate::replication(CONNECT, &error, server).if_denied(|problem| problem.cure.fill(fix)))
}

/// One problem or risk, with its fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind of finding.
    pub cause: FindingCode,
    /// How serious it is.
    pub severity: Severity,
    /// The object and its state.
    pub what: String,
    /// The consequence.
    pub why: String,
    /// The fix, as SQL statements or `postrider` commands in order. Empty if there is nothing to run.
    pub cure: Vec<String>,
}

impl Finding {
    fn error(cause: FindingCode, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { cause, severity: Severity::Error, what: what.into(), why: why.into(), cure: Vec::new() }
    }

    fn warning(cause: FindingCode, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::error(cause, what, why) }
    }

    fn note(cause: FindingCode, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { severity: Severity::Note, ..Self::error(cause, what, why) }
    }

    /// A problem that stops the relay.
    fn fatal(problem: FatalProblem) -> Self {
        Self::error(FindingCode::Stop(problem.reason), problem.what, problem.why).fixes(problem.cure)
    }

    /// A problem that makes some commands fail, but does not stop the relay.
    fn nonfatal(problem: FatalProblem) -> Self {
        Self { severity: Severity::Warning, ..Self::fatal(problem) }
    }

    /// Appends one step to the fix.
    fn fix(self, step: impl Into<String>) -> Self {
        self.fixes([step])
    }

    /// Appends any number of steps to the fix.
    fn fixes(mut self, steps: impl IntoIterator<Item: Into<String>>) -> Self {
        self.cure.extend(steps.into_iter().map(Into::into));
        self
    }
}

/// How serious a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Information only.
    Note,
    /// The relay runs, but is at risk.
    Warning,
    /// The relay could not run, or not safely.
    Error,
}

/// The kind of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FindingCode {
    /// A relay would stop for this reason.
    Stop(Reason),
    /// Some rows may be missing from the stream.
    Gap,
    /// The role may not replicate.
    Replication,
    /// The role lacks a privilege that the relay requires.
    MissingRight,
    /// The role lacks a privilege that only cleanup and slot management need.
    UsefulRight,
    /// Every walsender is in use.
    NoWalsender,
    /// UPDATE or DELETE of outbox rows fails because the table has no replica identity.
    NoReplicaIdentity,
    /// Each DELETE of an outbox row writes the whole row to the WAL.
    FullReplicaIdentity,
    /// `max_slot_wal_keep_size` has no limit.
    KeepUnlimited,
    /// `max_slot_wal_keep_size` covers only a short outage.
    KeepShort,
    /// `wal_sender_timeout` is off or too short.
    SenderTimeout,
    /// `idle_replication_slot_timeout` is set.
    IdleTimeout,
    /// `fsync` or `full_page_writes` is off.
    NotDurable,
    /// The server's clock differs from the local one.
    Clock,
    /// A transaction has been open for a long time.
    OpenTransaction,
    /// A prepared transaction has been pending for a long time.
    PreparedTransaction,
    /// The role cannot see other sessions' transactions.
    HiddenTransactions,
    /// The slot can stream commits that no standby has received.
    AheadOfStandbys,
    /// The slot is not synchronized to standbys.
    NotOnStandbys,
    /// A slot in `synchronized_standby_slots` has no standby, which blocks the stream.
    BlockedByStandby,
    /// `synchronous_standby_names` matches the relay.
    RelayIsSynchronous,
    /// Another host of the connection string is a primary too.
    TwoPrimaries,
    /// Another host of the connection string has no usable copy of the slot.
    StandbySlot,
    /// More than half of the WAL that the slot may keep is used.
    SlotFilling,
    /// The slot retains more WAL than `max_slot_wal_keep_size`.
    SlotOverLimit,
    /// Events of different outbox tables can get the same message id.
    MessageIdCollision,
}
