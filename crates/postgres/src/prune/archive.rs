//! `prune.archive_table`: pruned rows are inserted into another table by the statement that deletes them.

use postrider_relay::Columns;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::source;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::quote::{comma_list, double_quoted, quoted};
use crate::sql::target::TableName;

/// Returns an INSERT that copies the rows of the query `gone`. Fails if the archive lacks one of the columns.
pub(super) async fn archive_statement(
    admin: &Admin,
    outbox: &Outbox,
    name: &TableName,
) -> Result<String, Error> {
    let Some(archive) = source::outbox(admin, name, &Columns::default()).await? else {
        let what = format!("the archive table {name} does not exist");
        let create = format!("create table {name} (like {})", outbox.name);
        let why = "prune.archive_table names it";
        let schema = "select from pg_namespace where nspname = $1";
        let has_schema =
            admin.exists("find the archive table", Operation::Relay, schema, &[&name.schema]).await?;
        let create_schema = (!has_schema).then(|| format!("create schema {}", quoted(&name.schema)));
        return Err(FatalProblem::new(Reason::NoTable, what, why).fixes(create_schema).fix(create).into());
    };
    let columns = outbox.columns.iter().map(|column| &column.name);
    if let Some(missing) = columns.clone().find(|wanted| archive.find_column(wanted).is_none()) {
        let what = format!("the archive table {name} has no column {missing:?}");
        let why = format!("its values would be lost; add the column as it is defined in {}", outbox.name);
        return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
    }
    let columns = comma_list(columns.map(|name| double_quoted(name)));
    Ok(format!("insert into {name} ({columns}) overriding system value select {columns} from gone"))
}
