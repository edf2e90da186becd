//! Finds event times that the database fills with local time. Postrider reads a `timestamp` without a time zone as UTC.

use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason, mentions};
use crate::sql::quote::{literal, quoted};
use crate::sql::target::{RelayTarget, TableName};

const WHAT: &str = "check the time zone of the event times";

const CLOCKS: [&str; 6] = [
    "now",
    "clock_timestamp",
    "statement_timestamp",
    "transaction_timestamp",
    "CURRENT_TIMESTAMP",
    "LOCALTIMESTAMP",
];

/// The time zone in which a column's default reads the clock.
#[derive(Debug, PartialEq, Eq)]
enum Zone<'a> {
    Session,
    Named(&'a str),
}

impl<'a> Zone<'a> {
    /// Examines a default as `pg_get_expr` prints it. Returns `None` if it does not read the clock, or computes its zone.
    fn of(default: &'a str) -> Option<Self> {
        if !CLOCKS.iter().any(|name| mentions(default, name)) {
            return None;
        }
        match ["AT TIME ZONE ", "timezone("].iter().find_map(|conversion| default.split_once(conversion)) {
            Some((_, zone)) => Some(Self::Named(zone.strip_prefix('\'')?.split_once("'::text")?.0)),
            None => Some(Self::Session),
        }
    }
}

/// Calls [`check_time_column`] for the target's `outbox.occurred_at`.
pub async fn check_event_times(admin: &Admin, target: &RelayTarget) -> Result<Vec<FatalProblem>, Error> {
    check_time_column(admin, target.tables(), &target.mapping.occurred_at.column).await
}

/// Returns a problem for each table in which the default of `column` writes a local time.
pub async fn check_time_column(
    admin: &Admin,
    tables: &[TableName],
    column: &str,
) -> Result<Vec<FatalProblem>, Error> {
    let (schemas, relations): (Vec<_>, Vec<_>) =
        tables.iter().map(|name| (&name.schema, &name.table)).unzip();
    let parameters: [Parameter<'_>; 3] =
        [(&schemas, Type::TEXT_ARRAY), (&relations, Type::TEXT_ARRAY), (&column, Type::TEXT)];
    let statement = include_str!("local_times/columns.sql");
    let rows = admin.query_within(WHAT, Operation::Operate, QUERY_TIMEOUT, statement, &parameters).await?;
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let (admin, mut problems) = (&with_default_zone(admin).await, Vec::new());
    for row in &rows {
        let table = TableName { schema: row.get("schema"), table: row.get("name") };
        let named = match Zone::of(row.get("expression")) {
            Some(Zone::Named(zone)) => Some(zone),
            Some(Zone::Session) => None,
            None => continue,
        };
        let Some(zone) = local_zone(admin, &table, named).await? else { continue };
        let alter = format!("alter column {}", quoted(column));
        let (effect, change) = if row.get("has_fixed_type") {
            ("corrects only new rows", format!("{alter} set default (now() at time zone 'UTC')"))
        } else {
            let default = named.map_or_else(String::new, |_| format!(", {alter} set default now()"));
            (
                "locks and rewrites the table; if your application writes UTC itself, name that zone in it; the default \
                 (now() at time zone 'UTC') needs no rewrite, but corrects only new rows",
                format!(
                    "{alter} type timestamptz using {} at time zone {}{default}",
                    quoted(column),
                    literal(&zone)
                ),
            )
        };
        let what = format!(
            "the column {column:?} of {table} has no time zone, and its default writes the time in {zone}"
        );
        let why = format!(
            "Postrider reads it as UTC, so --since, --until, pruning and the times in messages are off by the difference; \
             the fix {effect}"
        );
        problems.push(
            FatalProblem::new(Reason::MissingColumn, what, why).fix(format!("alter table {table} {change}")),
        );
    }
    Ok(problems)
}

/// Returns a connection for [`local_zone`]. An ordinary session sets its zone to UTC at login, which hides the server's setting.
/// One for a pooler does not.
pub(crate) async fn with_default_zone(admin: &Admin) -> Admin {
    Box::pin(Admin::connect(&admin.0.server.clone().allow_pooler())).await.unwrap_or_else(|_| admin.clone())
}

/// The zone `named`, or else that of the table's writers. Returns `None` if it is always equal to UTC.
pub(crate) async fn local_zone(
    admin: &Admin,
    table: &TableName,
    named: Option<&str>,
) -> Result<Option<String>, Error> {
    let parameters = [Some(&*table.schema), Some(&table.table), named];
    let zones = admin
        .query_nullable(WHAT, Operation::Operate, include_str!("local_times/zone.sql"), &parameters)
        .await?;
    Ok(zones.first().map(|row| row.get("zone")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_zone_is_read_from_the_default() {
        for (default, zone) in [
            ("now()", Some(Zone::Session)),
            ("CURRENT_TIMESTAMP(3)", Some(Zone::Session)),
            ("date_trunc('second'::text, clock_timestamp())", Some(Zone::Session)),
            ("(now() AT TIME ZONE 'utc'::text)", Some(Zone::Named("utc"))),
            ("timezone('Asia/Tokyo'::text, now())", Some(Zone::Named("Asia/Tokyo"))),
            ("'2020-01-01 00:00:00'::timestamp without time zone", None),
            ("public.utc_now()", None),
        ] {
            assert_eq!(Zone::of(default), zone, "{default}");
        }
    }
}
