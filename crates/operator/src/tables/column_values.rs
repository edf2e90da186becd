//! Finds the values that a column has or may have, for the settings that name such values.

use postrider_lookup::events::with_select_grants;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::column_type::enum_labels;
use postrider_postgres::preflight::untrusted_code::Access;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::{Admin, Error, preflight};

use super::sample::TableSample;

/// A column with more values than this is not a status.
const VALUES_MAX: u32 = 100;

/// Reads the default of the column $2 of the table with OID $1 if that is a constant, and the strings in the check constraints
/// that concern only that column. `allowed` has the values of a constraint on the column or its domain that is a plain list.
const DECLARED: &str = r"
select (select coalesce(m[1], m[2])
    from pg_attrdef d, regexp_match(pg_get_expr(d.adbin, d.adrelid), '^(?:''([^'']*)''::.*|(\d+|true|false))$') m
    where d.adrelid = a.attrelid and d.adnum = a.attnum) as default_value,
  array(select m[1] from pg_constraint k, regexp_matches(pg_get_constraintdef(k.oid), '''([^'']*)''', 'g') m
    where k.conrelid = a.attrelid and k.contype = 'c' and k.conkey = array[a.attnum]) as checked,
  array(select replace(coalesce(m[1], m[2]), repeat(chr(39), 2), chr(39))
    from pg_constraint k,
      substring(pg_get_constraintdef(k.oid) from '^CHECK \(+[^ ()]+(?:\)::text)? = ANY \(+ARRAY\[([^]]*)\][^ ]*$') list,
      regexp_matches(list, $$'((?:[^']|'')*)'|(\d+)$$, 'g') m
    where k.contype = 'c' and (k.conrelid = a.attrelid and k.conkey = array[a.attnum] or k.contypid = a.atttypid)) as allowed,
  a.atthasdef as has_default
from pg_attribute a where a.attrelid = $1::oid and a.attname = $2";

/// What the catalog says about the values of a column.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeclaredValues {
    /// The constant default.
    pub(crate) default: Option<String>,
    /// The labels of its enum type, and the strings in its check constraints.
    pub(crate) listed: Vec<String>,
    /// The only values that a check constraint accepts. The list is empty if there is no such constraint.
    pub(crate) allowed: Vec<String>,
    /// Whether the column has a default, constant or not.
    pub(crate) has_default: bool,
}

/// Reads the declared values of a column from the catalog.
pub(crate) async fn declared_values(
    admin: &Admin,
    table: &TableSample,
    name: &str,
) -> Result<DeclaredValues, Error> {
    let Some(column) = table.outbox.find_column(name) else { return Ok(DeclaredValues::default()) };
    let mut listed = enum_labels(admin, column.type_id).await?;
    let oid = table.outbox.oid.to_string();
    let Some(row) =
        admin.query("inspect the table", Operation::Operate, DECLARED, &[&oid, name]).await?.pop()
    else {
        return Ok(DeclaredValues::default());
    };
    listed.extend(row.get::<_, Vec<String>>("checked"));
    Ok(DeclaredValues {
        default: row.get("default_value"),
        listed,
        allowed: row.get("allowed"),
        has_default: row.get("has_default"),
    })
}

/// Counts the rows that have each value of a column, most frequent first. `None` is NULL. This scans the table.
pub(crate) async fn count_values(
    admin: &Admin,
    table: &TableSample,
    name: &str,
) -> Result<Vec<(Option<String>, u64)>, Error> {
    let outbox = &table.outbox;
    let Some(column) = outbox.find_column(name) else { return Ok(Vec::new()) };
    preflight::require_trusted_code(admin, &outbox.name, Access::Select).await?;
    let statement = format!(
        "select {}::text, count(*) from {} o group by 1 order by 2 desc, 1 limit {VALUES_MAX}",
        column.reference(),
        outbox.from()
    );
    let rows = admin.query_within("count the rows", Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await;
    let rows = rows.map_err(|error| with_select_grants(admin, error, std::slice::from_ref(outbox)))?;
    Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).cast_unsigned())).collect())
}
