//! What the role lacks in the schema `postrider`, by name.

use super::server_facts::ServerFacts;
use super::{Finding, FindingCode, Severity, warning};
use crate::connect::privileges::{self, TablePrivilege};
use crate::error::Reason;
use crate::target::quoted;

/// The slot's, the quarantine's, that of the canary, and those that look after the slot and the tables.
const CONNECTIONS: i64 = 6;

impl ServerFacts {
    pub(super) fn check_privileges(&self) -> Vec<Finding> {
        let role = quoted(&self.role);
        if self.uses_schema == Some(false) {
            return vec![Finding {
                severity: Severity::Error,
                ..warning(
                    FindingCode::MissingRight,
                    format!("role {role} may not use the schema postrider"),
                    "the relay keeps there which slot is its own, and what cannot be delivered",
                    vec![privileges::usage(&role)],
                )
            }];
        }
        let mut findings = Vec::new();
        if !self.secured.is_empty() {
            let what =
                format!("row-level security stands between role {role} and {}", self.secured.join(", "));
            let why = "the relay keeps there which slot is its own, and what cannot be delivered; a policy could hide \
                       rows, so that it refuses to read there; `alter role … bypassrls`, by a superuser, mends it too";
            let cure = |table: &String| format!("alter table postrider.{table} disable row level security");
            let cure = self.secured.iter().map(cure).collect();
            findings.push(Finding {
                severity: Severity::Error,
                ..warning(FindingCode::MissingRight, what, why, cure)
            });
        }
        if (0..CONNECTIONS).contains(&self.connections) {
            let what = format!("role {role} may have only {} connections at once", self.connections);
            let why = "a relay has some for itself beside the slot's; where it gets none it waits, and delivers nothing";
            let cure = vec![format!("alter role {role} connection limit -1")];
            findings.push(warning(FindingCode::Stop(Reason::Login), what, why, cure));
        }
        let (needed, useful): (Vec<_>, Vec<_>) =
            self.missing_privileges.iter().partition(|right| right.is_needed());
        if !needed.is_empty() {
            let why = "the relay keeps there which slot is its own, and what cannot be delivered";
            let found = lacking(FindingCode::MissingRight, &role, &needed, why);
            findings.push(Finding { severity: Severity::Error, ..found });
        }
        if !useful.is_empty() {
            let why = "rows that are done with stay in these tables for ever, instead of quarantine.retention_days, and \
                       the role cannot create or drop a slot";
            findings.push(lacking(FindingCode::UsefulRight, &role, &useful, why));
        }
        findings
    }
}

fn lacking(cause: FindingCode, role: &str, missing: &[&TablePrivilege], why: &str) -> Finding {
    let names: Vec<String> = missing.iter().map(ToString::to_string).collect();
    warning(
        cause,
        format!("role {role} lacks {}", names.join(", ")),
        why,
        privileges::grants_of(missing, role),
    )
}
