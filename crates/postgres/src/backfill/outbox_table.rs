//! The rows of outbox tables as a statement finds them: which columns they have, how they print, and in which order
//! they were written.

use postrider_relay::{Columns, Role, Source};

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::encoding::Encoding;
use crate::connect::server::Server;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::target::{RelayTarget, TableName, double_quoted, literal, quoted};

/// `int8`, `int2`, `int4` and `numeric`.
const NUMBERS: [u32; 4] = [20, 21, 23, 1700];

/// The functions of [`Outbox::part`], [`Outbox::time`] and [`Outbox::bytes`], for this session: one row whose document or
/// time is none, or with a character that UTF-8 has not, must not fail a statement that looks for others. (`pg_input_is_valid` is of PostgreSQL 16.) What a document says
/// beside escapes that no text of Postgres can hold, or none in the database's encoding, is found all the same.
const FUNCTIONS: &str = r"
create or replace function pg_temp.postrider_member(document text, path text[]) returns text
language plpgsql immutable as $$
declare
  gone text;
begin
  foreach gone in array array['', '(?:0000|[dD][89a-fA-F][0-9a-fA-F]{2})', '[0-9a-fA-F]{4}'] loop
    begin
      return case when gone = '' then document
        else regexp_replace(document, '(?<!\\)((?:\\\\)*)\\u' || gone, '\1?', 'g') end::json #>> path;
    exception when others then
      null;
    end;
  end loop;
  return null;
end $$;
create or replace function pg_temp.postrider_time(printed text) returns timestamptz
language plpgsql stable as $$
begin
  return printed::timestamptz;
exception when others then
  return null;
end $$;
create or replace function pg_temp.postrider_utf8(printed text) returns bytea
language plpgsql immutable as $$
begin
  return convert_to(printed, 'UTF8');
exception when others then
  return convert_to(printed, 'SQL_ASCII');
end $$";

/// An outbox table.
#[derive(Clone, Debug)]
pub(crate) struct Outbox {
    pub(crate) name: TableName,
    pub(crate) oid: u32,
    partitioned: bool,
    /// Those that a slot streams, in the order of a row.
    pub(crate) columns: Vec<Column>,
    sources: Columns,
}

#[derive(Clone, Debug)]
pub(crate) struct Column {
    pub(crate) name: String,
    /// Of a domain that of its base type.
    pub(crate) type_id: u32,
}

/// $1 schema, $2 table. Generated columns are not streamed.
const COLUMNS: &str = "
with recursive base as (
  select c.oid as outbox, a.attnum, a.attname, a.atttypid as type
  from pg_class c
  join pg_namespace n on n.oid = c.relnamespace
  join pg_attribute a on a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = ''
  where n.nspname = $1 and c.relname = $2 and c.relkind in ('r', 'p')
  union all
  select b.outbox, b.attnum, b.attname, t.typbasetype
  from base b join pg_type t on t.oid = b.type and t.typtype = 'd')
select b.outbox, b.attname::text, b.type, (select c.relkind = 'p' from pg_class c where c.oid = b.outbox)
from base b join pg_type t on t.oid = b.type and t.typtype <> 'd'
order by b.attnum";

impl Admin {
    /// The subject's outbox tables, as far as they exist; `sources` says which column is what.
    pub(crate) async fn outboxes(
        &self,
        target: &RelayTarget,
        sources: &Columns,
    ) -> Result<Vec<Outbox>, Error> {
        let mut outboxes = Vec::new();
        for name in target.tables() {
            let names = [name.schema.as_str(), name.table.as_str()];
            let rows = self.query("look at the outbox", Operation::Relay, COLUMNS, &names).await?;
            let Some(first) = rows.first() else { continue };
            let column = |row: &tokio_postgres::Row| Column { name: row.get(1), type_id: row.get(2) };
            outboxes.push(Outbox {
                name: name.clone(),
                oid: first.get(0),
                partitioned: first.get(3),
                columns: rows.iter().map(column).collect(),
                sources: sources.clone(),
            });
        }
        Ok(outboxes)
    }

    /// Makes the functions that this statement uses, if any: that takes a right which some databases give to nobody.
    pub(crate) async fn create_helper_functions(&self, what: &str, statement: &str) -> Result<(), Error> {
        if !statement.contains("pg_temp.") {
            return Ok(());
        }
        let made = self.0.client.batch_execute(FUNCTIONS);
        let made = self.with_timeout(what, Operation::Operate, QUERY_TIMEOUT, made).await;
        made.map_err(|error| match error {
            Error::Stop(mut problem) if problem.reason == Reason::Rights => {
                let Server { database, user, .. } = &self.0.server;
                "parts of the events are in JSON, or times are text, and it takes a function to read them"
                    .clone_into(&mut problem.why);
                problem.cure =
                    vec![format!("grant temporary on database {} to {}", quoted(database), quoted(user))];
                Error::Stop(problem)
            }
            other => other,
        })
    }
}

impl Outbox {
    #[cfg(test)]
    pub(crate) fn new(name: TableName, oid: u32, columns: Vec<Column>) -> Outbox {
        Outbox { name, oid, partitioned: false, columns, sources: Columns::default() }
    }

    /// The table as the slot sees it: with its partitions, without tables that inherit from it.
    pub(crate) fn from(&self) -> String {
        if self.partitioned { self.name.to_string() } else { format!("only {}", self.name) }
    }

    /// The column of this role, of the row `o`, if the table has one.
    pub(crate) fn column(&self, role: Role) -> Option<String> {
        let Source { column, .. } = self.sources.get(role);
        let found = self.columns.iter().find(|there| *there.name == **column)?;
        Some(format!("o.{}", double_quoted(&found.name)))
    }

    /// When the event of the row `o` happened, to be compared with times; None where no column says so, or in numbers. See
    /// [`Admin::create_helper_functions`].
    pub(crate) fn time(&self) -> Option<String> {
        const TEXTS: [u32; 3] = [25, 1042, 1043];
        let (time, type_id) = (self.column(Role::OccurredAt)?, self.type_id(Role::OccurredAt)?);
        match type_id {
            // Frameworks that run on any database write times as text.
            _ if TEXTS.contains(&type_id) => Some(format!("pg_temp.postrider_time({time})")),
            _ if NUMBERS.contains(&type_id) => None,
            _ => Some(time),
        }
    }

    /// The id of the row `o`, if it is a number: those are given in the order of writing.
    fn number(&self) -> Option<String> {
        self.column(Role::Id).filter(|_| self.type_id(Role::Id).is_some_and(|id| NUMBERS.contains(&id)))
    }

    fn type_id(&self, role: Role) -> Option<u32> {
        let Source { column, .. } = self.sources.get(role);
        self.columns.iter().find(|there| *there.name == **column).map(|there| there.type_id)
    }

    /// The same, or the member of a document that it is, as text; see [`Admin::create_helper_functions`].
    pub(crate) fn part(&self, role: Role) -> Option<String> {
        self.expression(&self.sources.get(role).column)
    }

    fn expression(&self, name: &str) -> Option<String> {
        if self.columns.iter().any(|there| there.name == name) {
            return Some(format!("o.{}", double_quoted(name)));
        }
        if let Some((first, rest)) = name.split_once('|') {
            let (first, rest) = (self.expression(first)?, self.expression(rest)?);
            return Some(format!("coalesce({first}::text, {rest}::text)"));
        }
        let (column, path) = name.split_once("->")?;
        let steps = path.split("->").map(|step| literal(step.strip_prefix('>').unwrap_or(step)));
        let steps = steps.collect::<Vec<_>>().join(", ");
        Some(format!("pg_temp.postrider_member({}::text, array[{steps}])", self.expression(column)?))
    }

    /// The same with its default; `null` without either.
    pub(crate) fn value(&self, role: Role) -> String {
        self.or_default(role, self.column(role))
    }

    /// What [`Outbox::part`] gives, with its default.
    pub(crate) fn part_value(&self, role: Role) -> String {
        self.or_default(role, self.part(role))
    }

    fn or_default(&self, role: Role, column: Option<String>) -> String {
        let default = self.sources.get(role).default.as_deref().map(literal);
        match (column, default) {
            (Some(column), Some(default)) => format!("coalesce({column}::text, {default})"),
            (Some(column), None) => column,
            (None, default) => default.unwrap_or_else(|| "null".to_owned()),
        }
    }

    /// All columns of the row `o` as an array of texts, each as its type prints it: a cast would print some of them in
    /// another way. (A composite value of which a field is NULL is no NULL.)
    pub(crate) fn cells(&self) -> String {
        self.array("text", |printed| printed)
    }

    /// The same in bytes of UTF-8; what has none as it is, which the server would refuse to send as text. See
    /// [`Admin::create_helper_functions`].
    pub(crate) fn bytes(&self, encoding: Encoding) -> String {
        self.array("bytea", |printed| match encoding {
            Encoding::Other => format!("pg_temp.postrider_utf8({printed})"),
            _ => encoding.bytes(&printed),
        })
    }

    /// The payload of the row `o` in bytes: `bytea` as it is, everything else as it prints.
    pub(crate) fn payload(&self, encoding: Encoding) -> Option<String> {
        const BYTEA: u32 = 17;
        let Source { column, .. } = self.sources.get(Role::Payload);
        let column = self.columns.iter().find(|there| *there.name == **column)?;
        let name = double_quoted(&column.name);
        if column.type_id == BYTEA {
            return Some(format!("o.{name}"));
        }
        let printed = encoding.bytes(&format!("format('%s', o.{name})"));
        Some(format!("case when o.{name} is distinct from null then {printed} end"))
    }

    fn array(&self, of: &str, cell: impl Fn(String) -> String) -> String {
        let cell = |column: &Column| {
            let name = double_quoted(&column.name);
            let printed = cell(format!("format('%s', o.{name})"));
            format!("case when o.{name} is distinct from null then {printed} end")
        };
        let cells: Vec<String> = self.columns.iter().map(cell).collect();
        format!("array[{}]::{of}[]", cells.join(", "))
    }
}

/// A query of rows that fulfil a condition on `o`: `outbox`, `relation` (the table or partition), `place`, `xid`, and
/// their `number` from 1 on. The rows of an aggregate come in the order of their sequence, or else in that of their
/// ids that are numbers, times (a transaction that waits for another tells an earlier one, and some rows tell none),
/// transactions and places (the last two change with an UPDATE); the aggregates beside each other by time.
pub(crate) fn in_order(outboxes: &[Outbox], condition: impl Fn(&Outbox) -> String) -> String {
    let table = |outbox: &Outbox| {
        format!(
            "select {}::oid as outbox, o.tableoid as relation, o.ctid as place, o.xmin as xid,
               ({})::text as type, ({})::text as id, ({})::numeric as seq, ({})::timestamptz as at,
               ({})::numeric as nr
             from {} o where {}",
            outbox.oid,
            outbox.value(Role::AggregateType),
            outbox.value(Role::AggregateId),
            outbox.column(Role::AggregateSeq).as_deref().unwrap_or("null"),
            outbox.time().as_deref().unwrap_or("null"),
            outbox.number().as_deref().unwrap_or("null"),
            outbox.from(),
            condition(outbox)
        )
    };
    let tables: Vec<String> = outboxes.iter().map(table).collect();
    format!(
        "select r.outbox, r.relation, r.place, r.xid,
           row_number() over (order by r.reached nulls first, r.type, r.id, r.nth) as number
         from (
           select r.*, max(r.at) over aggregate as reached, row_number() over aggregate as nth
           from ({}) r
           window aggregate as (partition by r.type, r.id
             order by r.seq nulls first, r.nr, r.at nulls first, age(r.xid) desc, r.relation, r.place)) r",
        tables.join(" union all ")
    )
}
