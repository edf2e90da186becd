//! What `postrider doctor` finds on the Postgres side: what stops a relay, and what will hurt one day.

mod privileges;
mod server_facts;
mod settings;
mod standbys;
mod tables;
mod wal;

use std::time::Duration;

use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::{self, Operation, split_sqlstate};
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::cloud;
use crate::stream::slot_stream;
use crate::target::{RelayTarget, quoted};
use server_facts::ServerFacts;

/// One thing to know, and how to mend it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What it is about.
    pub cause: FindingCode,
    /// How bad it is.
    pub severity: Severity,
    /// The object and its state.
    pub what: String,
    /// What it leads to.
    pub why: String,
    /// One SQL statement or one `postrider` command each, in order; empty where there is nothing to run.
    pub cure: Vec<String>,
}

/// How bad a symptom is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Good to know.
    Note,
    /// The relay runs, but not safely for ever.
    Warning,
    /// The relay could not run, or not safely.
    Error,
}

/// What a symptom is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FindingCode {
    /// A relay would stop for this reason.
    Stop(Reason),
    /// An earlier slot may not have delivered its last events.
    Gap,
    /// The role may not replicate.
    Replication,
    /// The role lacks a right that a relay needs.
    MissingRight,
    /// The role lacks a right that a relay would miss one day.
    UsefulRight,
    /// Every walsender is in use.
    NoWalsender,
    /// UPDATE or DELETE of outbox rows fails for want of a replica identity.
    NoReplicaIdentity,
    /// Each DELETE of an outbox row writes the whole row to the WAL.
    FullReplicaIdentity,
    /// `max_slot_wal_keep_size` has no limit.
    KeepUnlimited,
    /// `max_slot_wal_keep_size` is soon used up.
    KeepShort,
    /// `wal_sender_timeout` is off or too short.
    SenderTimeout,
    /// `idle_replication_slot_timeout` is set.
    IdleTimeout,
    /// `fsync` or `full_page_writes` is off.
    NotDurable,
    /// The server's clock and ours differ.
    Clock,
    /// A transaction is open for long.
    OpenTransaction,
    /// A transaction is prepared for long.
    PreparedTransaction,
    /// The role may not see how long transactions of others are open.
    HiddenTransactions,
    /// The slot may have delivered what no standby has.
    AheadOfStandbys,
    /// The slot is not kept up on standbys.
    NotOnStandbys,
    /// More than half of the WAL that the slot may keep is used.
    SlotFilling,
    /// The slot keeps more WAL than it may.
    SlotOverLimit,
}

impl Admin {
    /// Examines everything the relay stands on, worst first. `columns`: those that the mapping needs of every
    /// outbox table.
    pub async fn doctor(&self, target: &RelayTarget, columns: &[&str]) -> Result<Vec<Finding>, Error> {
        let facts = self.server_facts(target, columns).await?;
        let mut findings = facts.check_privileges();
        match self.inspect(target).await {
            Ok(inspection) => {
                if let Err(problem) =
                    inspection.check(target).and_then(|()| inspection.check_backfill_done(target))
                {
                    findings.push(fatal_finding(problem));
                }
                if let Err(Error::Stop(problem)) = self.check_not_blocked(target.slot(), &inspection).await {
                    findings.push(fatal_finding(*problem));
                }
                if inspection.check(target).is_ok()
                    && let Err(Error::Stop(problem)) = self.check_relay_reads_requests(target).await
                {
                    findings.push(Finding { severity: Severity::Warning, ..fatal_finding(*problem) });
                }
                if let Err(problem) = inspection.check_no_gap(target) {
                    findings.push(Finding {
                        cause: FindingCode::Gap,
                        severity: Severity::Warning,
                        ..fatal_finding(problem)
                    });
                }
                let columns = inspection
                    .check_generated_columns(target)
                    .and_then(|()| inspection.check_payload_type(target));
                if let Err(problem) = columns.and_then(|()| inspection.check_id_type(target)) {
                    findings.push(fatal_finding(problem));
                }
                findings.extend(facts.wal(target, &inspection));
                findings.extend(facts.standbys(self.version(), target, &inspection));
            }
            // It cannot be looked at for want of a right that is named already.
            Err(Error::Stop(problem)) if problem.reason == Reason::Rights && !findings.is_empty() => {}
            Err(error) => return Err(error),
        }
        findings.extend(self.replication(target, &facts).await);
        findings.extend(facts.tables(target));
        findings.extend(facts.settings());
        findings.extend(facts.transactions());
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        Ok(findings)
    }

    /// Whether the server lets the role in for replication: nothing but its own word decides that.
    async fn replication(&self, target: &RelayTarget, facts: &ServerFacts) -> Option<Finding> {
        const WHAT: &str = "connect for replication";
        let connecting = slot_stream::connect(self, target, Duration::from_secs(10));
        let error = match timeout(self.0.server.connect_timeout, connecting).await {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer in time".to_owned(),
        };
        let finding = match split_sqlstate(&error) {
            Some((message, "53300")) => {
                let why =
                    "the relay cannot connect, or could not again; the setting takes effect at a restart";
                let what = format!("the server has no room for another walsender: {message}");
                // It may be a limit of the role or of all connections; the setting's name is in no language.
                let of_senders = usize::from(message.contains("max_wal_senders"));
                let cure = cloud::set(facts.provider, "max_wal_senders", "20").into_iter().take(of_senders);
                warning(FindingCode::NoWalsender, what, why, cure.collect())
            }
            Some((message, code)) => {
                match sqlstate::refused(WHAT, Operation::Replicate, code, message, &self.0.server) {
                    Error::Stop(problem) if problem.reason == Reason::Rights => {
                        let cure = vec![cloud::replicate(facts.provider, &quoted(&self.0.server.user))];
                        Finding { cause: FindingCode::Replication, cure, ..fatal_finding(*problem) }
                    }
                    Error::Stop(problem) => fatal_finding(*problem),
                    other => no_replication(&other.to_string()),
                }
            }
            None => no_replication(&format!("{WHAT}: {error}")),
        };
        Some(finding)
    }
}

/// The server answers statements, and no walsender does.
fn no_replication(failed: &str) -> Finding {
    let why = "a slot is streamed over a connection of its own, which something between here and the server may not pass on";
    let what = format!("failed to {failed}");
    Finding { severity: Severity::Error, ..warning(FindingCode::Replication, what, why, Vec::new()) }
}

fn fatal_finding(problem: FatalProblem) -> Finding {
    let FatalProblem { reason, what, why, cure } = problem;
    Finding { cause: FindingCode::Stop(reason), severity: Severity::Error, what, why, cure }
}

fn warning(cause: FindingCode, what: String, why: &str, cure: Vec<String>) -> Finding {
    Finding { cause, severity: Severity::Warning, what, why: why.to_owned(), cure }
}

fn note(cause: FindingCode, what: String, why: &str, cure: Vec<String>) -> Finding {
    Finding { severity: Severity::Note, ..warning(cause, what, why, cure) }
}
