//! Describes a table whose rows are marked, and runs statements on it.

use postrider_relay::RowFilter;
use tokio_postgres::Row;

use super::row::key::TableKey;
use super::row::mark::Mark;
use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::outbox_table::Outbox;
use crate::preflight::untrusted_code::Access;
use crate::prune::retry::STATEMENT_LIMIT;
use crate::sql::quote::quoted;
use crate::sql::target::{Marking, RelayTarget, TableName};
use crate::{preflight, source};

/// The location of a row's version: its table or partition, and its ctid.
pub(super) type Place = (u32, String);

/// The place of a row that was selected with [`Table::select_list`].
pub(super) fn place(row: &Row) -> Place {
    (row.get("tableoid"), row.get("ctid"))
}

/// What is kept of a row until it is marked. The inputs of the filter can include the whole payload.
pub(super) struct RowVersion {
    pub(super) place: Place,
    pub(super) xmin: String,
}

impl RowVersion {
    /// The row must have been selected with [`Table::select_list`].
    pub(super) fn of(row: &Row) -> Self {
        Self { place: place(row), xmin: row.get("xmin") }
    }
}

/// An outbox table whose rows are marked, with the connection and the settings for that.
pub(super) struct Table<'a> {
    pub(super) admin: &'a Admin,
    pub(super) target: &'a RelayTarget,
    pub(super) outbox: Outbox,
    pub(super) mark: Mark,
    pub(super) key: Option<TableKey>,
    /// The name of the operation in error messages.
    pub(super) what: &'static str,
    marking: &'a Marking,
    filter: Option<&'a RowFilter>,
    /// The table with only the columns that the filter reads.
    filter_inputs: Outbox,
}

impl<'a> Table<'a> {
    /// Describes the target's tables that exist. There are none if marking is off.
    pub(super) async fn all(
        admin: &'a Admin,
        target: &'a RelayTarget,
        filter: Option<&'a RowFilter>,
    ) -> Result<Vec<Self>, Error> {
        let (Some(marking), mut tables) = (&target.marking, Vec::new()) else { return Ok(Vec::new()) };
        for name in target.tables() {
            tables.extend(Self::find(admin, target, marking, filter, name).await?);
        }
        Ok(tables)
    }

    /// Describes one table, if it exists.
    pub(super) async fn find(
        admin: &'a Admin,
        target: &'a RelayTarget,
        marking: &'a Marking,
        filter: Option<&'a RowFilter>,
        name: &TableName,
    ) -> Result<Option<Self>, Error> {
        let Some(outbox) = source::outbox(admin, name, &target.mapping).await? else { return Ok(None) };
        let outbox = outbox.for_target(target);
        let mark = Mark::find(&outbox, marking)?.with_further(&outbox, &target.further_marks)?;
        let key = TableKey::find(admin, target, &outbox).await?;
        let mut filter_inputs = outbox.clone();
        filter_inputs.columns.retain(|column| filter.is_some_and(|filter| filter.reads(&column.name)));
        Ok(Some(Self {
            admin,
            target,
            outbox,
            mark,
            key,
            what: action(marking),
            marking,
            filter,
            filter_inputs,
        }))
    }

    pub(super) fn unique_key(&self) -> Option<&TableKey> {
        self.key.as_ref().filter(|key| key.is_unique)
    }

    /// A column that the settings require and the table lacks, as between a migration and the deployment that follows it.
    pub(super) fn missing_column(&self) -> Option<&String> {
        self.target.columns.iter().find(|name| self.outbox.find_column(name).is_none())
    }

    /// The columns of the row `o` that [`Self::is_selected`] and [`mark_statement`] need.
    pub(super) fn select_list(&self) -> String {
        format!(
            "o.tableoid, o.ctid::text, o.xmin::text,
             array(select case when length(cell) > {} then decode('{:02x}', 'hex') else cell end from unnest({}) cell) as inputs",
            self.target.row_bytes_max,
            RowFilter::OMITTED,
            self.filter_inputs.bytes(self.admin.0.encoding)
        )
    }

    /// Whether a row matches `outbox.only` now.
    pub(super) fn is_selected(&self, row: &Row) -> bool {
        let types: Vec<_> =
            self.filter_inputs.columns.iter().map(|column| (&*column.name, column.type_id)).collect();
        self.filter.is_none_or(|filter| filter.matches(&types, &row.get::<_, Vec<_>>("inputs")))
    }

    /// Runs a statement on the table. If a privilege is missing, the error has the grants.
    pub(super) async fn query(&self, statement: &str, parameters: &[&str]) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        self.for_each(statement, parameters, |row| rows.push(row)).await?;
        Ok(rows)
    }

    /// Like [`Self::query`], but passes each row to `visit` as it arrives.
    pub(super) async fn for_each(
        &self,
        statement: &str,
        parameters: &[&str],
        visit: impl FnMut(Row),
    ) -> Result<(), Error> {
        source::create_helper_functions(self.admin, self.what, statement).await?;
        let parameters = text_parameters(parameters);
        let rows = self.admin.0.client.for_each_row(statement, &parameters, visit);
        let rows = self.admin.with_timeout(self.what, Operation::Relay, STATEMENT_LIMIT, rows).await;
        let (table, role) = (&self.outbox.name, quoted(&self.admin.0.server.user));
        // Locking a row needs UPDATE.
        let privileges =
            if *self.marking == Marking::Delete { "select, update, delete" } else { "select, update" };
        rows.map_err(|error| {
            error.if_denied_on(&[&table.schema, &table.table], |problem| {
                problem.why = format!("role {role} must be able to read and change the outbox");
                problem.cure = vec![
                    format!("grant usage on schema {} to {role}", quoted(&table.schema)),
                    format!("grant {privileges} on {table} to {role}"),
                ];
            })
        })
    }

    /// Passes each result of `query` that matches `outbox.only` to `visit`, without holding them all in memory.
    pub(super) async fn for_each_selected(
        &self,
        query: &str,
        mut visit: impl FnMut(Row),
    ) -> Result<(), Error> {
        source::create_helper_functions(self.admin, self.what, query).await?;
        let rows = self.admin.0.client.for_each_row(query, &[], |row| {
            if self.is_selected(&row) {
                visit(row);
            }
        });
        self.admin.with_timeout(self.what, Operation::Relay, STATEMENT_LIMIT, rows).await
    }

    /// Fails if no row could be marked, for example because a privilege is missing. This fires no trigger.
    pub(super) async fn check(&self) -> Result<(), Error> {
        self.require_trusted_code().await?;
        self.query(&format!("explain {}", mark_statement(&self.outbox, &self.mark)), &["0", "", ""])
            .await
            .map(drop)
    }

    pub(super) async fn require_trusted_code(&self) -> Result<(), Error> {
        preflight::require_trusted_code(self.admin, &self.outbox.name, Access::of(self.marking)).await
    }
}

/// The name of the operation in error messages.
pub(super) fn action(marking: &Marking) -> &'static str {
    if *marking == Marking::Delete { "delete the published rows" } else { "fill outbox.published_at" }
}

/// Returns a statement that marks rows of the table or partition $1. The parameter $2 lists their ctids, and $3 their
/// transaction ids, because a newer row may have reused a ctid.
///
/// The events of these rows are finished, so the statement turns off the guard of pending timers, which costs more than a mark.
pub(super) fn mark_statement(outbox: &Outbox, mark: &Mark) -> String {
    let (table, lock) = (outbox.from(), mark.lock());
    let condition = format!(
        "(select set_config('postrider.correct_timers', 'on', true)) = 'on' and o.tableoid = $1::oid and o.ctid = any (array(
           select o.ctid from {table} o where o.tableoid = $1::oid and o.ctid = any (string_to_array($2, ' ')::tid[])
             and o.xmin::text in (select unnest(string_to_array($3, ' '))) {lock}))"
    );
    mark.statement(table, &condition)
}
