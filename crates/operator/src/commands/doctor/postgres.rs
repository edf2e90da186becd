//! Runs the PostgreSQL checks and converts their results to findings.

use postrider_config::{Config, build};
use postrider_lookup::broker::check_broker;
use postrider_postgres as postgres;
use postrider_postgres::connect::roles::own_login_advice;
use postrider_postgres::quarantine::{self, view};
use postrider_postgres::{
    Admin, Error, FatalProblem, FindingCode, Reason, RelayTarget, Severity, preflight, setup,
};
use postrider_service::metrics::Side;

use super::diagnosis::database::untracked_sessions;
use super::diagnosis::login::is_operator;
use super::diagnosis::rehearsal::{Workload, rehearse_delivery};
use super::finding::{Finding, Level};
use super::list::Code;
use super::routing::{self, Destinations};
use super::{certificates, diagnosis, queries, versions};
use crate::connection::{connect, server};
use crate::decisions::remap;
use crate::tables::sample::describe_table;
use crate::tables::{column_types, row_selection};

/// Checks the database and collects the `destinations` of its events. A connection failure is returned as a finding.
pub(super) async fn check(config: &Config, destinations: &mut Destinations) -> Vec<Finding> {
    let (server, target) = match server(config).and_then(|server| Ok((server, build::target(config)?))) {
        Ok(settings) => settings,
        Err(error) => return vec![error_finding(Code::Configuration, format!("failed to {error}"), "")],
    };
    let admin = match Admin::connect(&server).await {
        Ok(admin) => admin,
        Err(error) => return vec![from_login_error(error)],
    };
    let connected = format!("PostgreSQL {} answers at {}", admin.version(), admin.endpoint());
    let mut findings = vec![Finding::passed(Side::Postgres, connected)];
    findings.extend(versions::postgres(admin.version()));
    match preflight::check_configuration(&admin, &target, preflight::Intent::SetUp).await {
        Ok(problems) => findings.extend(warnings(Code::OtherRelay, problems)),
        // The fixes of all further findings would change the other outbox's relay.
        Err(Error::Stop(problem)) => {
            findings.push(error_finding(Code::OtherRelay, problem.what, problem.why).fixes(problem.cure));
            return findings;
        }
        Err(error) => findings.push(from_error(error)),
    }
    // The fixes of all further findings would repair a copy. A broker that does not answer is reported by its own checks.
    if let Err(Error::Stop(problem)) = check_broker(config, &admin).await
        && problem.reason == Reason::OtherBroker
    {
        findings.push(error_finding(Code::OtherBroker, problem.what, problem.why));
        return findings;
    }
    let of_source = source_findings(&admin, &target, config).await;
    // The grants that this and all further findings print would give another database's relay access to this one.
    if let Some(refusal) = of_source.iter().find(|finding| finding.code == Some(Code::MissingRight))
        && let Some(advice) = own_login_advice(&admin).await
    {
        findings.push(error_finding(Code::MissingRight, refusal.what.clone(), advice));
        return findings;
    }
    findings.extend(of_source);
    let has_no_error = |findings: &[Finding]| findings.iter().all(|finding| finding.level != Level::Error);
    if is_operator(&admin).await.unwrap_or(false) {
        let what = format!("{} is an operator's login", admin.server().user);
        let why = "the relay's privileges on both servers were not checked; for that, run doctor with the relay's logins";
        findings.push(Finding::postgres(Code::OperatorLogin, Level::Note, what, why));
    } else {
        if has_no_error(&findings) {
            findings.extend(Box::pin(rehearse(&admin, &target, config)).await);
        }
        let can_deliver = has_no_error(&findings);
        findings.extend(super::features::check_postgres(&admin, &target, config, can_deliver).await);
    }
    findings.extend(super::pruning::check(&admin, &target, config).await);
    *destinations = routing::destinations(&admin, &target, config).await;
    // A missing table or privilege has been reported above.
    if let Ok(undelivered) = view::undelivered(&admin, target.slot()).await {
        findings.extend(parked_events(&undelivered, config.quarantine.auto_retry));
    }
    findings.extend(column_type_findings(&admin, &target, config).await);
    findings.extend(row_selection_findings(&admin, &target, config).await);
    findings.extend(message_findings(&admin, &target, config).await);
    findings.extend(access_findings(&admin, &target).await);
    findings.extend(Box::pin(super::consumers::check(&admin, config)).await);
    findings
}

/// Checks what the relay reads from: the slot and the publication, or the polling triggers.
async fn source_findings(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    let polls =
        preflight::source(admin, target.slot()).await.is_ok_and(|source| source == postgres::Source::Polling);
    if polls && let Err(problem) = build::check_polling(config) {
        findings.push(error_finding(Code::Configuration, problem.what, problem.why).fixes(problem.cure));
    }
    let needed: Vec<&str> = target.columns.iter().map(String::as_str).collect();
    match diagnosis::doctor(admin, target, &needed, config.recover.failover).await {
        Ok(results) => {
            if results.iter().all(|result| result.severity != Severity::Error) {
                let (slot, publication) = (target.slot(), target.publication());
                let what = if polls {
                    format!("the polling triggers of {slot} are in place")
                } else {
                    format!("the slot {slot} and the publication {publication} are in place")
                };
                findings.push(Finding::passed(Side::Postgres, what));
            }
            findings.extend(results.into_iter().map(finding));
        }
        Err(error) => findings.push(from_error(error)),
    }
    // The cause of an error has been reported above.
    let unread_slots = preflight::unread_slots(admin, target.slot()).await.unwrap_or_default();
    findings.extend(warnings(Code::UnreadSlot, unread_slots));
    if let Ok(inspection) = preflight::inspect(admin, target).await {
        findings.extend(warnings(Code::UnreadTable, preflight::tables::warnings(&inspection, target)));
        findings
            .extend(warnings(Code::ServerFault, Vec::from_iter(preflight::known_server_fault(&inspection))));
        findings.extend(super::streaming::check(admin, target, config, &inspection).await);
    }
    findings
}

/// Reports mapped columns whose types do not fit their use.
async fn column_type_findings(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for name in target.tables() {
        // A missing table is reported by `source_findings`.
        let Ok(table) = describe_table(admin, name).await else { continue };
        findings.extend(column_types::check(&config.outbox, name, &table).into_iter().map(|mismatch| {
            let (level, why) = if mismatch.fails_every_event {
                (Level::Error, "every event would be quarantined")
            } else {
                (Level::Warning, "the relay cannot use its values")
            };
            Finding::postgres(Code::ColumnType, level, mismatch.what, why).fix(mismatch.fix)
        }));
    }
    findings
}

/// Checks whether messages say what the application has meant, and are sent when it has meant them to be.
async fn message_findings(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    // The cause of an error is reported by `source_findings`.
    let early = quarantine::check_due_times(admin, target, true).await;
    findings.extend(warnings(Code::EarlyEvents, early.unwrap_or_default()));
    findings.extend(
        postgres::findings::ambiguities(admin, target).await.unwrap_or_default().into_iter().map(finding),
    );
    findings.extend(warnings(Code::NoGuard, setup::guard::problems(admin, target).await.unwrap_or_default()));
    findings.extend(outdated_messages(admin, config).await.unwrap_or_default());
    findings
}

/// Checks the functions that the relay would run, the owners, the sessions and logins, and the certificates.
async fn access_findings(admin: &Admin, target: &RelayTarget) -> Vec<Finding> {
    let mut findings = Vec::new();
    match preflight::untrusted_code(admin, target).await {
        Ok(problems) => findings.extend(warnings(Code::UntrustedFunction, problems)),
        Err(error) => findings.push(from_error(error)),
    }
    match setup::mixed_owners(admin).await {
        Ok(problems) => findings.extend(warnings(Code::MixedOwners, problems)),
        Err(error) => findings.push(from_error(error)),
    }
    match untracked_sessions(admin).await {
        Ok(problem) => findings.extend(warnings(Code::UntrackedSessions, Vec::from_iter(problem))),
        Err(error) => findings.push(from_error(error)),
    }
    match diagnosis::shared_roles::shared_roles(admin).await {
        Ok(problems) => {
            findings.extend(problems.into_iter().map(|FatalProblem { what, why, cure, .. }| {
                error_finding(Code::ForeignLogins, what, why).fixes(cure)
            }));
        }
        Err(error) => findings.push(from_error(error)),
    }
    match admin.certificates().await {
        Ok(chains) => findings.extend(certificates::check(Side::Postgres, &chains.server, &chains.client)),
        Err(error) => findings.push(from_error(error)),
    }
    findings
}

/// Reports filters and status values that leave out rows which are probably meant to be sent.
async fn row_selection_findings(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    if let Err(Error::Stop(problem)) = row_selection::check_types(admin, target).await {
        return vec![error_finding(Code::ColumnType, problem.what, problem.why)];
    }
    let doubts = row_selection::doubts(admin, target, &config.outbox, false).await.into_iter();
    doubts.map(|doubt| Finding::postgres(Code::Feature, Level::Warning, doubt.what, doubt.why)).collect()
}

fn warnings(code: Code, problems: Vec<FatalProblem>) -> impl Iterator<Item = Finding> {
    problems.into_iter().map(move |FatalProblem { what, why, cure, .. }| {
        Finding::postgres(code, Level::Warning, what, why).fixes(cure)
    })
}

/// Reports pending events whose stored messages differ from what the configuration gives now. This fails if the role may not
/// read the outbox, which delivery does not need.
async fn outdated_messages(admin: &Admin, config: &Config) -> anyhow::Result<Option<Finding>> {
    let slot = &config.postgres.slot;
    let positions = queries::sample_pending(admin, slot).await?;
    let mut outdated = 0;
    let mut rebuilder = remap::Rebuilder::new(admin, config, &positions).await?;
    while let Some(result) = rebuilder.next().await? {
        let Ok(rebuilt) = result else { continue };
        outdated += u64::from(rebuilt.differs(admin, slot).await?);
    }
    let what = format!(
        "scheduled events have another route or format than this configuration gives them ({outdated} of {} examined)",
        positions.len()
    );
    let why = "the relay builds a message when it reads the event, and sends it unchanged when it is due";
    let finding = Finding::postgres(Code::OutdatedMessages, Level::Warning, what, why);
    Ok((outdated > 0).then(|| finding.fix("postrider scheduled remap --all")))
}

/// Runs the relay's own statements and rolls them back.
async fn rehearse(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    // Marking has one connection for the receipts and one for the marks.
    let marks = config.outbox.marking().is_some();
    let features = [config.prune.older_than.is_some(), marks, marks, config.canary.every.is_some()];
    let workload = Workload {
        spills: config.limits.spill_bytes > 0,
        feature_connections: features.into_iter().filter(|is_enabled| *is_enabled).count(),
    };
    match Box::pin(rehearse_delivery(admin, target, workload)).await {
        Ok(rehearsal) => {
            rehearsal.failures.into_iter().map(from_error).chain(rehearsal.connections.map(finding)).collect()
        }
        Err(error) => vec![from_error(error)],
    }
}

/// Returns the publication that `--fix` may alter. If it cannot be inspected, it is treated as shared.
pub(super) async fn exclusive_publication(config: &Config) -> Option<String> {
    let admin = connect(config).await.ok()?;
    queries::exclusive_publication(&admin, &build::target(config).ok()?).await.ok()?
}

/// Reports quarantined events.
fn parked_events(undelivered: &postgres::Undelivered, auto_retry: bool) -> Option<Finding> {
    let counts: Vec<_> =
        undelivered.reasons.iter().map(|(reason, events)| format!("{events} {reason}")).collect();
    if undelivered.parked == 0 || counts.is_empty() {
        return None;
    }
    let what = format!("events are quarantined: {}", counts.join(", "));
    let why = if auto_retry {
        "those with a failing route are resent once it works; the others wait for an operator"
    } else {
        "they stay quarantined after the cause is fixed, and so do later events of their aggregates; with \
         quarantine.auto_retry = true, the relay resends them once their route works"
    };
    let finding =
        Finding::postgres(Code::ParkedEvents, Level::Warning, what, why).fix("postrider quarantine list");
    let retries = ["unrouted", "unconfirmed", "channel_closed"]
        .into_iter()
        .filter(|reason| undelivered.reasons.contains_key(*reason))
        .map(|reason| format!("postrider quarantine retry --reason {reason}"));
    Some(finding.fixes(retries))
}

fn finding(result: postgres::Finding) -> Finding {
    let postgres::Finding { cause, severity, what, why, cure } = result;
    let level = match severity {
        Severity::Note => Level::Note,
        Severity::Warning => Level::Warning,
        Severity::Error => Level::Error,
    };
    Finding::postgres(cause.into(), level, what, why).fixes(cure)
}

/// Converts the failure of a step after the login. It has a specific code only if its cause is known.
fn from_error(error: Error) -> Finding {
    match error {
        Error::Stop(problem) if problem.reason == Reason::Rights => {
            let code = if problem.cure.is_empty() { Code::StepFailed } else { Code::MissingRight };
            error_finding(code, problem.what, problem.why).fixes(problem.cure)
        }
        Error::Stop(_) => from_login_error(error),
        Error::Standby { .. } | Error::Outage(_) => {
            let (cause, fixes) = error.description_and_fix();
            error_finding(Code::StepFailed, format!("failed to {cause}"), "").fixes(fixes)
        }
    }
}

fn from_login_error(error: Error) -> Finding {
    match error {
        Error::Stop(problem) => {
            let FatalProblem { reason, what, why, cure } = *problem;
            error_finding(FindingCode::Stop(reason).into(), what, why).fixes(cure)
        }
        Error::Standby { .. } | Error::Outage(_) => {
            error_finding(Code::PostgresUnreachable, format!("failed to {error}"), "")
        }
    }
}

fn error_finding(code: Code, what: impl Into<String>, why: impl Into<String>) -> Finding {
    Finding::postgres(code, Level::Error, what, why)
}
