//! Finds outbox tables whose events can get the same message id.

use std::collections::BTreeSet;

use postrider_relay::Template;

use super::{Finding, FindingCode};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::sql::quote::comma_list;
use crate::sql::target::{RelayTarget, TableName};

/// If column $3 of table $1.$2 is numeric, returns the source of its values: the `nextval` default, which several
/// tables can share, or else the table itself.
const ID_SOURCE: &str = "
select coalesce(substring(pg_get_expr(d.adbin, d.adrelid) from '^nextval.*'), c.oid::text)
from pg_class c
join pg_namespace n on n.oid = c.relnamespace
join pg_attribute a on a.attrelid = c.oid
join pg_type t on t.oid = a.atttypid
left join pg_attrdef d on d.adrelid = c.oid and d.adnum = a.attnum
where n.nspname = $1 and c.relname = $2 and a.attname = $3 and t.typcategory = 'N'";

/// Returns an error for each `message.id` template that can give rows of different tables the same id. An inbox
/// would treat their events as duplicates.
pub async fn check_message_ids(admin: &Admin, target: &RelayTarget) -> Result<Vec<Finding>, Error> {
    if target.tables().len() < 2 {
        return Ok(Vec::new());
    }
    let mut sources: Vec<(&TableName, String)> = Vec::new();
    for table in target.tables() {
        let parameters = [&*table.schema, &table.table, &target.id_column];
        let rows = admin.query("inspect the id column", Operation::Relay, ID_SOURCE, &parameters).await?;
        sources.extend(rows.first().map(|row| (table, row.get(0))));
    }
    let findings = target.message_ids.iter().enumerate().filter_map(|(route, template)| {
        let tables = colliding_tables(&sources, template);
        (!tables.is_empty()).then(|| collision_finding(&comma_list(tables), route, template))
    });
    Ok(findings.collect())
}

fn colliding_tables(sources: &[(&TableName, String)], template: &Template) -> BTreeSet<String> {
    if !template.uses("id") || template.uses("position") {
        return BTreeSet::new();
    }
    let distinguishes = |a: &TableName, b: &TableName| {
        (template.uses("schema") && a.schema != b.schema) || (template.uses("table") && a.table != b.table)
    };
    let colliding = sources.iter().filter(|(table, source)| {
        sources.iter().any(|(other, other_source)| source != other_source && !distinguishes(table, other))
    });
    colliding.map(|(table, _)| table.to_string()).collect()
}

/// Reports that events of these tables can get the same message id. `route` is the number of the `[[route]]` section,
/// starting at 1, or 0 for the default message.
fn collision_finding(tables: &str, route: usize, template: &Template) -> Finding {
    let scope = if route == 0 { String::new() } else { format!(" in [[route]] number {route}") };
    let what =
        format!("the tables {tables} number their rows independently, so their message ids collide{scope}");
    let why = "an inbox takes the second event with an id for a duplicate; put the table into message.id, let the \
        tables share a sequence, or name a uuid column in outbox.id";
    // A table prefix would break consumers that need a UUID.
    let fix = (!template.to_string().contains("|uuid"))
        .then(|| format!("set message.id = \"{{schema}}.{{table}}/{template}\"{scope}"));
    Finding::error(FindingCode::MessageIdCollision, what, why).fixes(fix)
}
