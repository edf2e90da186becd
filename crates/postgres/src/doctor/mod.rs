//! The PostgreSQL checks of `postrider doctor`: problems that stop the relay, and risks for the future.

mod hosts;
mod message_ids;
mod polling;
mod privileges;
mod server_facts;
mod settings;
mod standbys;
mod tables;
mod wal;

use std::time::Duration;

use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::sqlstate;
use crate::error::{Error, FatalProblem, Reason, split_sqlstate};
use crate::preflight::cloud;
use crate::preflight::inspect::Inspection;
use crate::source::Source;
use crate::stream::slot_stream;
use crate::target::{RelayTarget, quoted};
use server_facts::ServerFacts;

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

impl Admin {
    /// Runs all checks and returns the findings, most serious first. `columns` are required in every outbox
    /// table.
    pub async fn doctor(&self, target: &RelayTarget, columns: &[&str]) -> Result<Vec<Finding>, Error> {
        let facts = self.server_facts(target, columns).await?;
        let mut findings = facts.check_privileges();
        let source = match self.source(target.slot()).await {
            // Only a database with the polling tables requires a privilege here.
            Err(Error::Stop(_)) if !findings.is_empty() => Source::Polling,
            source => source?,
        };
        if source == Source::Wal {
            self.require_direct_connection()?;
        }
        match self.inspect(target).await {
            Ok(inspection) => {
                findings.extend(self.preflight_findings(target, &inspection).await);
                if let Some(poller) = inspection.poller() {
                    findings.extend(self.polling_findings(target, poller).await?);
                } else {
                    findings.extend(facts.wal(target, &inspection));
                    findings.extend(facts.standbys(self.version(), target, &inspection));
                    findings.extend(standbys::settings(&inspection));
                }
                findings.extend(self.unattended_triggers(target).await?);
                let mut hosts = self.check_other_hosts(target.slot()).await;
                hosts.retain(|finding| source == Source::Wal || finding.cause != FindingCode::StandbySlot);
                findings.extend(hosts);
            }
            // The missing privilege is already among the findings.
            Err(Error::Stop(problem)) if problem.reason == Reason::Rights && !findings.is_empty() => {}
            Err(error) => return Err(error),
        }
        if source == Source::Wal {
            findings.extend(self.replication(target, &facts).await);
            findings.extend(facts.slot_settings());
            findings.extend(facts.transactions());
        }
        findings.extend(facts.tables(target));
        findings.extend(self.check_message_ids(target).await?);
        findings.extend(facts.settings());

        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        Ok(findings)
    }

    /// Runs the checks that the relay and the operator commands apply before they start.
    async fn preflight_findings(&self, target: &RelayTarget, inspection: &Inspection) -> Vec<Finding> {
        let startup = inspection.check(target).and(inspection.check_backfill_done(target));
        let mut findings = Vec::from_iter(startup.err().map(Finding::fatal));
        if let Err(Error::Stop(problem)) = self.check_not_blocked(target.slot(), inspection).await {
            findings.push(Finding::fatal(*problem));
        }
        if inspection.check(target).is_ok()
            && let Err(Error::Stop(problem)) = self.check_relay_reads_requests(target).await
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

    /// Tries a replication connection. Managed servers grant replication in ways that the catalog does not
    /// show.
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
                let why = "the relay cannot connect or reconnect; changing the setting requires a restart";
                let what = format!("the server has no room for another walsender: {message}");
                // 53300 also covers other connection limits. The setting's name appears untranslated in the
                // message.
                let fix = facts.set("max_wal_senders", "20").into_iter().next();
                let fix = fix.filter(|_| message.contains("max_wal_senders"));
                Finding::warning(FindingCode::NoWalsender, what, why).fixes(fix)
            }
            _ => match sqlstate::replication(WHAT, &error, &self.0.server) {
                Error::Stop(problem) if problem.reason == Reason::Rights => {
                    let cure = vec![cloud::replicate(facts.provider, &quoted(&self.0.server.user))];
                    Finding { cause: FindingCode::Replication, cure, ..Finding::fatal(*problem) }
                }
                Error::Stop(problem) => Finding::fatal(*problem),
                other => no_replication(&other.to_string()),
            },
        };
        Some(finding)
    }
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
