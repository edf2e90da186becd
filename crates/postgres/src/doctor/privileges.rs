//! Findings about the role's privileges in the schema `postrider`.

use super::server_facts::ServerFacts;
use super::{Finding, FindingCode, Severity};
use crate::connect::privileges::{self, TablePrivilege};
use crate::sql::quote::{comma_list, quoted};

impl ServerFacts {
    pub(super) fn check_privileges(&self) -> Vec<Finding> {
        let role = quoted(&self.role);
        if self.has_schema_usage == Some(false) {
            let what = format!("role {role} may not use the schema postrider");
            let why = "the relay stores its slot's identity and undeliverable events there";
            let fix = privileges::usage(&role);
            return vec![Finding::error(FindingCode::MissingRight, what, why).fix(fix)];
        }
        let mut findings = Vec::new();
        if !self.row_security_tables.is_empty() {
            let what = format!(
                "row-level security applies to role {role} on {}",
                self.row_security_tables.join(", ")
            );
            let why = "the relay refuses to read its own tables while a policy could hide rows; \
                alternatively, a superuser can run `alter role … bypassrls`";
            let fixes = self.row_security_tables.iter().map(|table| privileges::disable_row_security(table));
            findings.push(Finding::error(FindingCode::MissingRight, what, why).fixes(fixes));
        }
        let (needed, optional): (Vec<_>, Vec<_>) =
            self.missing_privileges.iter().partition(|privilege| privilege.is_needed());
        if !needed.is_empty() {
            let why = "the relay stores its slot's identity and undeliverable events there";
            let found = lacking(FindingCode::MissingRight, &role, &needed, why);
            findings.push(Finding { severity: Severity::Error, ..found });
        }
        if !optional.is_empty() {
            let why = "finished rows are kept forever instead of for quarantine.retention_days, and the \
                role cannot create or drop a slot";
            findings.push(lacking(FindingCode::UsefulRight, &role, &optional, why));
        }
        findings
    }
}

fn lacking(cause: FindingCode, role: &str, missing: &[&TablePrivilege], why: &str) -> Finding {
    let what = format!("role {role} lacks {}", comma_list(missing));
    Finding::warning(cause, what, why).fixes(privileges::grants_of(missing, role))
}
