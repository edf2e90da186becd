//! Findings about the outbox tables: missing columns and replica identities.

use super::server_facts::{MissingColumn, ServerFacts};
use super::{Finding, FindingCode};
use crate::error::Reason;
use crate::sql::quote::{comma_list, quoted};
use crate::sql::schema;
use crate::sql::target::{RelayTarget, TableName};

impl ServerFacts {
    pub(super) fn tables(&self, target: &RelayTarget) -> Vec<Finding> {
        let missing = self.missing_columns.iter().map(|missing| without_column(target, missing));
        missing.chain(self.identities()).collect()
    }

    /// Publishing an UPDATE or DELETE requires a replica identity (PostgreSQL manual, "Publication").
    fn identities(&self) -> impl Iterator<Item = Finding> {
        self.replica_identities.iter().filter_map(|identity| {
            let table = identity.table();
            if !identity.usable && !identity.publications.is_empty() {
                let names = comma_list(identity.publications.iter().map(|name| quoted(name)));
                let what = format!("the table {table} has no replica identity, and {names} requires one");
                let why = "an UPDATE or DELETE of its rows fails; add a primary key, or use the whole row as \
                    the identity (on each partition too), which writes more WAL";
                // Narrowing the publications would also help, but their subscribers may need those changes.
                let fix = format!("alter table {table} replica identity full");
                return Some(Finding::warning(FindingCode::NoReplicaIdentity, what, why).fix(fix));
            }
            (identity.full && identity.publications.is_empty()).then(|| {
                let what = format!("the table {table} has REPLICA IDENTITY FULL, which no publication needs");
                let why = "each UPDATE or DELETE writes the whole old row to the WAL, payload included";
                let fix = format!("alter table {table} replica identity default");
                Finding::note(FindingCode::FullReplicaIdentity, what, why).fix(fix)
            })
        })
    }
}

fn without_column(target: &RelayTarget, missing: &MissingColumn) -> Finding {
    let MissingColumn { schema, table, column } = missing;
    let table = TableName { schema: schema.clone(), table: table.clone() };
    let what = format!("the table {table} has no column {column}");
    let why = "its rows cannot be mapped to messages and will be quarantined";
    let fixes = schema::add_column(target, &table, column);
    Finding::error(FindingCode::Stop(Reason::MissingColumn), what, why).fixes(fixes)
}
