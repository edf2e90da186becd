//! The PostgreSQL checks of `postrider doctor`: problems that stop the relay, and risks for the future.

pub(super) mod database;
mod failover;
pub(super) mod login;
pub(super) mod rehearsal;
mod server_facts;
pub(super) mod shared_roles;
mod slot;

use postrider_postgres::connect::sqlstate::{self, Operation};
use postrider_postgres::connect::wire::WireError;
use postrider_postgres::findings::role::RoleFacts;
use postrider_postgres::findings::takeover::{CONNECT, try_replication};
use postrider_postgres::preflight::{self, cloud};
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{
    Admin, Error, Finding, FindingCode, Inspection, Reason, RelayTarget, Severity, Source, source,
};

use self::database::{polling_findings, schema_findings, unattended_triggers};
use self::failover::{FailoverFlag, check_other_hosts, standby_settings};
use self::login::is_operator;
use self::server_facts::{ServerFacts, server_facts};
use self::slot::decoding_finding;
use crate::decisions::requests::check_relay_reads_requests;

/// Runs all checks and returns the findings, most serious first. `columns` are required in every outbox
/// table. `wants_failover` says whether the slot is meant to have the failover flag. With an operator's login, the checks that need
/// the relay's privileges are left out.
pub async fn doctor(
    admin: &Admin,
    target: &RelayTarget,
    columns: &[&str],
    wants_failover: bool,
) -> Result<Vec<Finding>, Error> {
    let facts = server_facts(admin, target, columns).await?;
    let is_relay = !is_operator(admin).await?;
    let mut findings = if is_relay { RoleFacts::read(admin).await?.check_privileges() } else { Vec::new() };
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
                findings.extend(polling_findings(admin, target, poller, is_relay).await?);
            } else {
                if is_relay {
                    findings.extend(Box::pin(decoding_finding(admin, target, &inspection)).await);
                }
                findings.extend(facts.wal(target, &inspection));
                findings.extend(facts.standbys(admin, target.slot(), flag, &inspection));
            }
            findings.extend(standby_settings(&inspection));
            findings.extend(unattended_triggers(admin, target).await?);
            findings
                .extend(check_other_hosts(admin, (source == Source::Wal).then(|| target.slot()), flag).await);
        }
        // The missing privilege is already among the findings.
        Err(Error::Stop(problem)) if problem.reason == Reason::Rights && !findings.is_empty() => {}
        Err(error) => return Err(error),
    }
    if source == Source::Wal {
        if is_relay {
            findings.extend(replication_finding(admin, &facts, is_slot_active).await);
        }
        findings.extend(facts.slot_settings());
        findings.extend(facts.transactions());
    }
    findings.extend(schema_findings(admin, target).await?);
    findings.extend(facts.tables(target));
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
        && let Err(Error::Stop(problem)) = check_relay_reads_requests(admin, target).await
    {
        findings.push(Finding::nonfatal(*problem));
    }
    let children = inspection.coverage.as_ref().and_then(|coverage| coverage.check_no_children().err());
    for problem in inspection.check_no_gap(target).err().into_iter().chain(children) {
        findings.push(Finding { cause: FindingCode::Gap, ..Finding::nonfatal(problem) });
    }
    if let Err(loss) = inspection.check_no_loss(target) {
        findings.push(Finding { cause: FindingCode::Gap, ..Finding::fatal(loss) });
    }
    let columns = inspection.check_generated_columns(target).and(inspection.check_payload_type(target));
    findings.extend(columns.and(inspection.check_id_type(target)).err().map(Finding::fatal));
    findings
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
        _ => match sqlstate::replication(CONNECT, &error, admin.server()) {
            Error::Stop(problem) if problem.reason == Reason::Rights && !problem.cure.is_empty() => {
                let cure = vec![cloud::replicate(facts.provider, &quoted(&admin.server().user))];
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
