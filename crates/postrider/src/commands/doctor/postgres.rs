//! The Postgres side: what stops a relay, and what will trouble it.

use postrider_postgres::{Admin, Cause, Error, Reason, Severity, Stop, Symptom};

use super::certificates;
use super::finding::{Finding, Level};
use super::list::Code;
use crate::config::Config;
use crate::config::build;
use crate::http::metrics::Side;

/// Never fails: that the server cannot be asked is a finding.
pub(super) async fn look(config: &Config) -> Vec<Finding> {
    let (server, subject) =
        match build::server(config).and_then(|server| Ok((server, build::subject(config)?))) {
            Ok(asked) => asked,
            Err(error) => return vec![error_finding(Code::Configuration, format!("failed to {error}"), "")],
        };
    let admin = match Admin::connect(&server).await {
        Ok(admin) => admin,
        Err(error) => return vec![refused(error)],
    };
    let there = format!("PostgreSQL {} answers at {}", admin.version(), admin.endpoint());
    let mut findings = vec![Finding::fine(Side::Postgres, there)];
    let needed: Vec<&str> = subject.columns().iter().map(String::as_str).collect();
    match admin.doctor(&subject, &needed).await {
        Ok(symptoms) => {
            if symptoms.iter().all(|symptom| symptom.severity != Severity::Error) {
                let (slot, publication) = (subject.slot(), subject.publication());
                let what = format!("the slot {slot} and the publication {publication} are in place");
                findings.push(Finding::fine(Side::Postgres, what));
            }
            findings.extend(symptoms.into_iter().map(finding));
        }
        Err(error) => findings.push(refused(error)),
    }
    match admin.certificates().await {
        Ok(shown) => {
            let renewed = "select pg_reload_conf()";
            findings.extend(certificates::judge(Side::Postgres, &shown.server, &shown.client, renewed));
        }
        Err(error) => findings.push(refused(error)),
    }
    findings
}

fn finding(symptom: Symptom) -> Finding {
    let Symptom { cause, severity, what, why, cure } = symptom;
    let level = match severity {
        Severity::Note => Level::Note,
        Severity::Warning => Level::Warning,
        Severity::Error => Level::Error,
    };
    Finding { cure, ..Finding::new(code(cause), Side::Postgres, level, what, why) }
}

fn refused(error: Error) -> Finding {
    match error {
        Error::Stop(stop) => {
            let Stop { reason, what, why, cure } = *stop;
            Finding { cure, ..error_finding(stops(reason), what, why) }
        }
        Error::Standby { .. } | Error::Outage(_) => {
            error_finding(Code::PostgresAway, format!("failed to {error}"), "")
        }
    }
}

fn error_finding(code: Code, what: impl Into<String>, why: impl Into<String>) -> Finding {
    Finding::new(code, Side::Postgres, Level::Error, what, why)
}

fn code(cause: Cause) -> Code {
    match cause {
        Cause::Stop(reason) => stops(reason),
        Cause::Gap => Code::Gap,
        Cause::Replication => Code::ReplicationRight,
        Cause::MissingRight => Code::MissingRight,
        Cause::UsefulRight => Code::UsefulRight,
        Cause::NoWalsender => Code::NoWalsender,
        Cause::NoReplicaIdentity => Code::NoReplicaIdentity,
        Cause::FullReplicaIdentity => Code::FullReplicaIdentity,
        Cause::KeepUnlimited => Code::KeepUnlimited,
        Cause::KeepShort => Code::KeepShort,
        Cause::SenderTimeout => Code::SenderTimeout,
        Cause::IdleTimeout => Code::IdleTimeout,
        Cause::NotDurable => Code::NotDurable,
        Cause::Clock => Code::Clock,
        Cause::OpenTransaction => Code::OpenTransaction,
        Cause::PreparedTransaction => Code::PreparedTransaction,
        Cause::HiddenTransactions => Code::HiddenTransactions,
        Cause::AheadOfStandbys => Code::AheadOfStandbys,
        Cause::NotOnStandbys => Code::NotOnStandbys,
        Cause::SlotFilling => Code::SlotFilling,
        Cause::SlotOverLimit => Code::SlotOverLimit,
    }
}

fn stops(reason: Reason) -> Code {
    match reason {
        Reason::WalLevel => Code::WalLevel,
        Reason::NoSchema => Code::NoSchema,
        Reason::NoTable => Code::NoTable,
        Reason::MissingColumn => Code::MissingColumn,
        Reason::TableNotLogged => Code::TableNotLogged,
        Reason::NoPublication => Code::NoPublication,
        Reason::PublicationReplaced => Code::PublicationReplaced,
        Reason::PublicationYounger => Code::PublicationYounger,
        Reason::PublicationWithoutTable => Code::PublicationWithoutTable,
        Reason::PublicationByPartition => Code::PublicationByPartition,
        Reason::PublicationWithoutInsert => Code::PublicationWithoutInsert,
        Reason::PublicationNarrowed => Code::PublicationNarrowed,
        Reason::NoSlot => Code::NoSlot,
        Reason::SlotLost => Code::SlotLost,
        Reason::SlotKind => Code::SlotKind,
        Reason::SlotUnrecorded => Code::SlotUnrecorded,
        Reason::SlotReplaced => Code::SlotReplaced,
        Reason::SlotElsewhere => Code::SlotElsewhere,
        Reason::ExistingRows => Code::ExistingRows,
        Reason::OpenTransactions => Code::OpenTransaction,
        Reason::Password => Code::Password,
        Reason::Login => Code::Login,
        Reason::NoDatabase => Code::NoDatabase,
        Reason::Rights => Code::ConnectRight,
        Reason::Pooler => Code::Pooler,
        Reason::Unsendable => Code::Unsendable,
    }
}
