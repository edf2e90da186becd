//! Finds the privileges that the relay's role lacks on Postrider's own tables.

use serde::Deserialize;

use super::{Finding, FindingCode, Severity};
use crate::connect::admin::Admin;
use crate::connect::privileges::{self, TablePrivilege};
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::cloud::{PROVIDER, Provider};
use crate::sql::quote::{comma_list, quoted};

const LACKS_PRIVILEGE: &str = "
select from (values ('poller', 'select'), ('poller', 'update'), ('captured', 'select'), ('captured', 'delete'),
    ('captured_seq_seq', 'select')) n (name, privilege)
where not has_table_privilege('postrider.' || name, privilege)";

/// What the catalog says about the current role.
#[derive(Debug, Deserialize)]
pub struct RoleFacts {
    pub(super) role: String,
    pub(super) provider: Option<Provider>,
    /// None if there is no schema `postrider`.
    has_schema_usage: Option<bool>,
    missing_privileges: Vec<TablePrivilege>,
    /// Tables in the schema `postrider` on which row-level security applies to the role.
    row_security_tables: Vec<String>,
}

impl RoleFacts {
    /// Reads only the catalogs, so it requires no privileges.
    pub async fn read(admin: &Admin) -> Result<Self, Error> {
        let privileges = privileges::rows();
        let statement = format!(
            "
select jsonb_build_object(
  'role', current_user,
  'provider', {PROVIDER},
  'has_schema_usage', (select has_schema_privilege(oid, 'usage') from pg_namespace where nspname = 'postrider'),
  'missing_privileges', coalesce((
    select jsonb_agg(jsonb_build_object('table', needed.name, 'right', needed.privilege))
    from (values {privileges}) needed(name, privilege)
    join pg_namespace n on n.nspname = 'postrider'
    join pg_class c on c.relnamespace = n.oid and c.relname = needed.name
    where not has_table_privilege(c.oid, needed.privilege)), '[]'),
  'row_security_tables', coalesce((
    select jsonb_agg(c.relname order by c.relname) from pg_class c join pg_namespace n on n.oid = c.relnamespace
    where n.nspname = 'postrider' and c.relname in ('relay', 'command', 'quarantine', 'existing', 'poller', 'captured', 'cancellation')
      and c.relrowsecurity and row_security_active(c.oid)), '[]'))::text"
        );
        let rows = admin.query("examine the server", Operation::Relay, &statement, &[]).await?;
        let text: &str = rows.first().map_or_default(|row| row.get(0));
        serde_json::from_str(text).map_err(|e| Error::outage("examine the server: read its answer", e))
    }

    /// Reports the privileges that the role lacks in the schema `postrider`.
    pub fn check_privileges(&self) -> Vec<Finding> {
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

/// Whether the role lacks a privilege that a polling relay needs. The polling tables must exist.
pub async fn lacks_polling_privilege(admin: &Admin) -> Result<bool, Error> {
    admin.exists("examine the polling source", Operation::Poll, LACKS_PRIVILEGE, &[]).await
}
