//! Describes an outbox table from the catalog, and builds SQL that reads it directly, for backfill, marking and replay.
//! Expressions refer to the row as `o`.

pub mod column_type;

use postrider_relay::{Columns, EpochUnit, Role};

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::TemporaryFunctions;
use crate::connect::encoding::Encoding;
use crate::connect::server::Server;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem};
use crate::preflight;
use crate::preflight::untrusted_code::Access;
use crate::sql::quote::{comma_list, double_quoted, literal, quoted};
use crate::sql::target::{RelayTarget, TableName};

/// `int8`, `int2`, `int4`, `float4`, `float8` and `numeric`.
pub(crate) const NUMBERS: [u32; 6] = [20, 21, 23, 700, 701, 1700];

/// The OID of the type `uuid`.
pub const UUID: u32 = 2950;
/// `int8`, `int2` and `int4`.
pub const INTEGERS: [u32; 3] = [20, 21, 23];
const BPCHAR: u32 = 1042;
/// `date`, `timestamp` and `timestamptz`.
pub(crate) const TIMES: [u32; 3] = [1082, 1114, 1184];
/// `time` and `interval`.
const DELAYS: [u32; 2] = [1083, 1186];
/// `text`, `bpchar` and `varchar`.
pub(crate) const TEXTS: [u32; 3] = [25, BPCHAR, 1043];

/// Temporary functions used by [`Outbox::part`], [`Outbox::time`], [`Outbox::due_time`] and [`Outbox::bytes`].
///
/// They catch conversion errors, so that one row with invalid JSON, an invalid time or an unconvertible
/// character does not fail the whole query (`pg_input_is_valid` needs PostgreSQL 16). JSON escapes that the
/// database cannot represent are replaced with `?`, which keeps the rest of the document readable.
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
create or replace function pg_temp.postrider_due(printed text, written timestamptz) returns timestamptz
language plpgsql stable strict as $$
begin
  if printed ~ '^(\d+-\d\d-\d\d|infinity$)' then
    return printed::timestamptz;
  elsif printed ~ '^\d+( day|(\.\d+)?:)' then
    return nullif(written, '-infinity') + regexp_replace(printed, '^(\d+)\.(?=\d+:)', '\1 days ')::interval;
  end if;
  return null;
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
const DROP_FUNCTIONS: &str = "drop function if exists
  pg_temp.postrider_member, pg_temp.postrider_time, pg_temp.postrider_due, pg_temp.postrider_utf8";

/// A row of this size is read whole whatever the limits are, so that it can be quarantined even if it has been deleted.
pub const WHOLE_ROW_BYTES: usize = 64 << 20;

/// An outbox table.
#[derive(Clone, Debug)]
pub struct Outbox {
    /// The schema and the name of the table.
    pub name: TableName,
    /// The table's OID in `pg_class`.
    pub oid: u32,
    /// The FROM item that reads the table's rows.
    from: String,
    /// The columns that a slot streams, in table order.
    pub columns: Vec<Column>,
    /// The names of the columns that are declared NOT NULL.
    pub(crate) not_null: Vec<String>,
    sources: Columns,
    /// The value of `outbox.due`, if [`Self::for_target`] has set it.
    pub due: String,
    /// The limit of [`Self::bounded_bytes`].
    pub value_bytes_max: usize,
    pub(crate) order: Evidence,
}

/// A column of an outbox table.
#[derive(Clone, Debug)]
pub struct Column {
    /// The name, without quotes.
    pub name: String,
    /// The type's OID. For a domain, the OID of its base type.
    pub type_id: u32,
    /// Its `attnum`, which survives a change of its name or type.
    pub number: i16,
}

impl Column {
    /// Returns an SQL reference to this column, qualified with the table alias `o`.
    pub fn reference(&self) -> String {
        format!("o.{}", double_quoted(&self.name))
    }

    /// The value's text form, passed through `convert`, or NULL.
    pub(crate) fn printed(&self, convert: impl Fn(&str) -> String) -> String {
        let column = self.reference();
        let printed = convert(&format!("format('%s', {column})"));
        format!("case when {column} is distinct from null then {printed} end")
    }
}

/// Lists the columns of table $2 in schema $1, except generated columns, which are not streamed.
const COLUMNS: &str = "
with recursive base as (
  select c.oid as outbox, a.attnum, a.attname, a.atttypid as type, a.attnotnull
  from pg_class c
  join pg_namespace n on n.oid = c.relnamespace
  join pg_attribute a on a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = ''
  where n.nspname = $1 and c.relname = $2 and c.relkind in ('r', 'p')
  union all
  select b.outbox, b.attnum, b.attname, t.typbasetype, b.attnotnull
  from base b join pg_type t on t.oid = b.type and t.typtype = 'd')
select b.outbox, b.attname::text, b.type, (select c.relkind = 'p' from pg_class c where c.oid = b.outbox), b.attnotnull,
  b.attnum
from base b join pg_type t on t.oid = b.type and t.typtype <> 'd'
order by b.attnum";

/// Describes those of the target's tables that exist. `sources` is the column mapping.
pub async fn outboxes(admin: &Admin, target: &RelayTarget, sources: &Columns) -> Result<Vec<Outbox>, Error> {
    let mut outboxes = Vec::new();
    for name in target.tables() {
        outboxes.extend(outbox(admin, name, sources).await?.map(|outbox| outbox.for_target(target)));
    }
    Ok(outboxes)
}

/// Describes one table, if it exists. Fails if reading it would run code of another role.
pub async fn outbox(admin: &Admin, name: &TableName, sources: &Columns) -> Result<Option<Outbox>, Error> {
    preflight::require_trusted_code(admin, name, Access::Select).await?;
    describe_outbox(admin, name, sources).await
}

/// Like [`outbox()`], for a caller that does not read the table.
pub async fn describe_outbox(
    admin: &Admin,
    name: &TableName,
    sources: &Columns,
) -> Result<Option<Outbox>, Error> {
    let names = [name.schema.as_str(), name.table.as_str()];
    let rows = admin.query("inspect the outbox", Operation::Relay, COLUMNS, &names).await?;
    let column = |row: &tokio_postgres::Row| Column {
        name: row.get(1),
        type_id: row.get(2),
        number: row.get("attnum"),
    };
    let Some(first) = rows.first() else { return Ok(None) };
    Ok(Some(Outbox {
        name: name.clone(),
        oid: first.get(0),
        from: if first.get(3) { name.to_string() } else { format!("only {name}") },
        columns: rows.iter().map(column).collect(),
        not_null: rows.iter().filter(|row| row.get("attnotnull")).map(|row| row.get("attname")).collect(),
        sources: sources.clone(),
        due: String::new(),
        value_bytes_max: WHOLE_ROW_BYTES,
        order: order_evidence(admin, first.get(0)).await?,
    }))
}

/// Creates [`FUNCTIONS`] only if `statement` uses them, because some databases revoke the TEMPORARY
/// privilege.
pub async fn create_helper_functions(admin: &Admin, what: &str, statement: &str) -> Result<(), Error> {
    if !statement.contains("pg_temp.") {
        return Ok(());
    }
    let functions = TemporaryFunctions { create: FUNCTIONS, drop: DROP_FUNCTIONS };
    let created = admin.0.client.create_temporary_functions(functions);
    let created = admin.with_timeout(what, Operation::Operate, QUERY_TIMEOUT, created).await;
    let Server { database, user, .. } = &admin.0.server;
    let explain = |problem: &mut FatalProblem| {
        problem.why =
            "reading event fields from JSON, or timestamps from text, requires temporary functions".into();
        problem.cure = vec![format!("grant temporary on database {} to {}", quoted(database), quoted(user))];
    };
    created.map_err(|error| error.if_denied(explain))
}

impl Outbox {
    /// An SQL expression for the time at which the row `o` was inserted, in microseconds, if the table records that.
    pub fn inserted_us(&self) -> Option<String> {
        let (column, _) = self.order.serial.as_ref()?;
        (column == INSERT_ORDER).then(|| format!("o.{INSERT_ORDER}"))
    }

    /// Describes a table without asking the catalog.
    pub fn new(name: TableName, oid: u32, columns: Vec<Column>) -> Outbox {
        Outbox {
            from: name.to_string(),
            name,
            oid,
            columns,
            not_null: Vec::new(),
            sources: Columns::default(),
            due: String::new(),
            value_bytes_max: WHOLE_ROW_BYTES,
            order: Evidence::default(),
        }
    }

    /// A FROM item with the rows that the slot sees: including partitions, excluding inheritance children.
    pub fn from(&self) -> &str {
        &self.from
    }

    /// An SQL expression for the OID of the table or partition that stores the row `o`. It is a constant if the table has no
    /// partitions, so that a subquery about the table runs only once.
    pub(crate) fn relation(&self) -> String {
        if self.from.starts_with("only ") { format!("{}::oid", self.oid) } else { "o.tableoid".to_owned() }
    }

    /// Reads this table without its partitions, and maps its rows as rows of the outbox table `name`.
    pub(crate) fn sent_as(self, name: &TableName) -> Outbox {
        Outbox { from: format!("only {}", self.name), name: name.clone(), ..self }
    }

    /// The names of the schema, the table and the columns, in the order of a Relation message.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let columns = self.columns.iter().map(|column| &*column.name);
        [&*self.name.schema, &self.name.table].into_iter().chain(columns)
    }

    /// The type OIDs of the columns, as an SQL list.
    pub fn type_ids(&self) -> String {
        comma_list(self.columns.iter().map(|column| column.type_id))
    }

    /// The column with this name, if the table has it.
    pub fn find_column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    pub(crate) fn mapped_column(&self, role: Role) -> Option<&Column> {
        self.find_column(&self.sources.get(role).column)
    }

    /// The column mapped to `role`, if the table has it.
    pub fn column(&self, role: Role) -> Option<String> {
        self.mapped_column(role).map(Column::reference)
    }

    /// The event's timestamp, or `None` if the column is missing or a number without a unit. Needs [`FUNCTIONS`].
    pub fn time(&self) -> Option<String> {
        if let (name, Some(unit)) = EpochUnit::split(&self.sources.occurred_at.column) {
            let column = self.find_column(name).filter(|column| NUMBERS.contains(&column.type_id))?;
            let seconds = format!("{}::numeric / {}", column.reference(), unit.per_second);
            // One value out of range must not fail the whole query.
            return Some(format!("(case when abs({seconds}) < 2e11 then to_timestamp({seconds}) end)"));
        }
        let (time, type_id) = (self.column(Role::OccurredAt)?, self.mapped_column(Role::OccurredAt)?.type_id);
        match type_id {
            // Database-agnostic frameworks store timestamps as text.
            _ if TEXTS.contains(&type_id) => Some(format!("pg_temp.postrider_time({time})")),
            _ if NUMBERS.contains(&type_id) => None,
            _ => Some(time),
        }
    }

    /// Makes [`Self::due_time`] use the target's `outbox.due`, and [`Self::bounded_bytes`] its limit.
    pub(crate) fn for_target(self, target: &RelayTarget) -> Outbox {
        Outbox { due: target.due.clone(), value_bytes_max: target.row_bytes_max, ..self }
    }

    /// [`Self::inserted_us`] as a timestamp.
    pub(crate) fn inserted_time(&self) -> Option<String> {
        self.inserted_us().map(|us| {
            format!("case when {us} between 0 and 2e17 then timestamptz 'epoch' + {us} * interval '1 microsecond' end")
        })
    }

    /// The commit time of the row `o`, which is NULL unless it is that of the insert. Returns `None` if no row has one.
    pub fn insert_commit_time(&self) -> Option<String> {
        let CommitTimes { loaded, counted } = self.order.commit_times.as_ref()?;
        let (time, loaded, counted) = ("pg_xact_commit_timestamp(o.xmin)", literal(loaded), literal(counted));
        Some(format!("case when {time} > greatest({loaded}::timestamptz, {counted}) then {time} end"))
    }

    /// Like [`Self::written_time`], but prefers [`Self::insert_commit_time`] to the event's timestamp.
    pub fn recorded_time(&self) -> String {
        format!(
            "coalesce({})",
            comma_list(self.insert_commit_time().into_iter().chain([self.written_time()]))
        )
    }

    /// The time of the insert if the table records it, and otherwise the event's timestamp. Needs [`FUNCTIONS`].
    pub fn written_time(&self) -> String {
        let inserted = self.inserted_time();
        let time = self.time().map(|time| format!("({time})::timestamptz"));
        format!(
            "coalesce({})",
            comma_list(inserted.into_iter().chain(time).chain(["null::timestamptz".to_owned()]))
        )
    }

    /// The row's due time, or `None` if the table has no due column. The expression is NULL for a row without a valid
    /// due time. A delay counts from [`Self::written_time`]. Needs [`FUNCTIONS`].
    pub fn due_time(&self) -> Option<String> {
        let standard = (self.name == TableName::default_outbox() && self.due != "due_at").then_some("due_at");
        let one = |name: &str| {
            let (value, written) = (self.expression(name)?, self.written_time());
            Some(match self.find_column(name).map_or(0, |column| column.type_id) {
                type_id if TIMES.contains(&type_id) => format!("{value}::timestamptz"),
                type_id if DELAYS.contains(&type_id) => format!("({written} + {value}::interval)"),
                _ => format!("pg_temp.postrider_due({value}::text, coalesce({written}, '-infinity'))"),
            })
        };
        let times = standard.into_iter().chain([&*self.due]).filter_map(one);
        times.reduce(|first, second| format!("greatest({first}, {second})"))
    }

    /// The id column if it is numeric.
    pub(crate) fn numeric_id(&self) -> Option<String> {
        self.mapped_column(Role::Id).filter(|id| NUMBERS.contains(&id.type_id)).map(Column::reference)
    }

    /// The type of the id, if it has a column of its own.
    pub(crate) fn id_type(&self) -> Option<u32> {
        self.mapped_column(Role::Id).map(|column| column.type_id)
    }

    /// The id as `postrider.quarantine` stores it, or `None` if the table has no id. Needs [`FUNCTIONS`].
    pub fn id_text(&self) -> Option<String> {
        self.part(Role::Id).map(|id| format!("nullif(format('%s', {id}), '')"))
    }

    /// A condition that holds if [`Self::id_text`] equals the SQL expression `text`. It can use the id's index.
    pub fn has_id(&self, text: &str) -> String {
        let (Some(id), Some(id_text)) = (self.part(Role::Id), self.id_text()) else {
            return "false".to_owned();
        };
        match self.id_type() {
            Some(UUID) => format!(
                "{id} = case when {text} ~ '^[0-9a-f]{{8}}(-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}$' then {text}::uuid end"
            ),
            Some(type_id) if INTEGERS.contains(&type_id) => format!(
                "{id} = case when {text} !~ '^-?[0-9]+$' then null
                   when abs({text}::numeric) <= {} then {text}::bigint end",
                i64::MAX
            ),
            Some(BPCHAR) => format!("{id} = {text}::bpchar"),
            Some(type_id) if TEXTS.contains(&type_id) => format!("{id} = {text}"),
            _ => format!("{id_text} = {text}"),
        }
    }

    /// An SQL condition that holds if the table has a row with the id `text`. `unix_s` is a guess at the event's time, which
    /// saves a look-up in every partition of the standard outbox if it is on the right day. Both are SQL expressions.
    pub(crate) fn has_row(&self, text: &str, unix_s: &str) -> String {
        let rows = format!("select from {} o where {}", self.from, self.has_id(text));
        if self.name != TableName::default_outbox() {
            // The id may have no index, so the planner must be free to join the tables.
            return format!("exists ({rows})");
        }
        let anywhere = format!("exists ({rows} offset 0)");
        if self.from.starts_with("only ") || self.find_column("occurred_at").is_none() {
            return anywhere;
        }
        format!(
            "(exists (
               select from (select to_timestamp(floor(least(greatest({unix_s}, 0), 2e11) / 86400) * 86400) offset 0) guess (day),
                 lateral ({rows} and o.occurred_at >= guess.day and o.occurred_at < guess.day + interval '1 day' offset 0) o)
             or {anywhere})"
        )
    }

    /// Like [`Self::column`], but also resolves JSON paths and alternatives. Needs [`FUNCTIONS`].
    pub fn part(&self, role: Role) -> Option<String> {
        self.expression(&self.sources.get(role).column)
    }

    /// The value of a column, a JSON path or the first of some alternatives. Needs [`FUNCTIONS`].
    pub(crate) fn expression(&self, name: &str) -> Option<String> {
        if let Some(column) = self.find_column(name) {
            return Some(column.reference());
        }
        if let Some((first, rest)) = name.split_once('|') {
            let (first, rest) = (self.expression(first)?, self.expression(rest)?);
            return Some(format!("coalesce({first}::text, {rest}::text)"));
        }
        let (column, path) = name.split_once("->")?;
        let steps = comma_list(path.split("->").map(|step| literal(step.strip_prefix('>').unwrap_or(step))));
        Some(format!("pg_temp.postrider_member({}::text, array[{steps}])", self.expression(column)?))
    }

    /// [`Self::column`] with its configured default, or `null` if there is neither.
    pub(crate) fn value(&self, role: Role) -> String {
        self.or_default(role, self.column(role))
    }

    /// [`Self::part`] with its configured default.
    pub fn part_value(&self, role: Role) -> String {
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

    /// The text of a JSON array with the name, the type and the value of each column. An oversized value is left out with its
    /// column, unless that `is_needed`.
    ///
    /// Joining text and parsing it once takes less than half the time of nested calls of `jsonb_build_array`.
    pub fn json_columns(&self, is_needed: impl Fn(&str) -> bool) -> String {
        let element = |column: &Column| {
            let start = literal(&format!("[{},{},", serde_json::json!(column.name), column.type_id));
            let value = column.printed(|text| format!("{start} || to_json({text})::text || ']'"));
            let element = format!("coalesce({value}, {start} || 'null]')");
            if is_needed(&column.name) {
                return element;
            }
            let bytes = column.printed(|text| format!("octet_length({text})"));
            format!("case when ({bytes} > {}) is not true then {element} end", self.value_bytes_max)
        };
        let elements = comma_list(self.columns.iter().map(element));
        format!("concat('[', array_to_string(array[{elements}]::text[], ','), ']')")
    }

    /// All columns as an array of UTF-8 bytes. It uses each type's output function, as pgoutput does; a cast to text differs for
    /// some types. A composite value with NULL fields does not count as NULL. Text that cannot be converted keeps its original
    /// bytes. Needs [`FUNCTIONS`].
    pub fn bytes(&self, encoding: Encoding) -> String {
        let convert = |printed: &str| match encoding {
            Encoding::Other => format!("pg_temp.postrider_utf8({printed})"),
            _ => encoding.bytes(printed),
        };
        format!("array[{}]::bytea[]", comma_list(self.columns.iter().map(|column| column.printed(convert))))
    }

    /// Like [`Self::bytes`], but a value that the relay would not read is replaced by a zero byte and its length. No text
    /// contains that byte. [`crate::source::backfill::frames::omitted_bytes`] recognizes the replacement.
    pub fn bounded_bytes(&self, encoding: Encoding) -> String {
        format!(
            "array(select case when length(cell) > {} then decode('00', 'hex') || int4send(length(cell)) else cell end
                   from unnest({}) cell)",
            self.value_bytes_max,
            self.bytes(encoding)
        )
    }

    /// The payload as bytes: `bytea` unchanged, and any other type in its text form.
    pub fn payload(&self, encoding: Encoding) -> Option<String> {
        const BYTEA: u32 = 17;
        let column = self.mapped_column(Role::Payload)?;
        if column.type_id == BYTEA {
            return Some(column.reference());
        }
        Some(column.printed(|text| encoding.bytes(text)))
    }
}

/// The column that the standard outbox has for this purpose. It holds the time of the insert in microseconds, because a
/// sequence would change the writer's `lastval()`. Commit timestamps are not used beside it, because a restore replaces
/// them.
const INSERT_ORDER: &str = "insert_order";

/// What a table offers to order its rows, besides the mapped columns. [`crate::source::backfill::order`] ranks that evidence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// Set if the server records commit timestamps, and the statistics show no update of the table.
    pub(crate) commit_times: Option<CommitTimes>,
    /// A column that rises with each insert, and the OID of its sequence, or 1 for [`INSERT_ORDER`].
    pub(crate) serial: Option<(String, u32)>,
    /// A sequence fills a column, but its numbers do not rise with each insert.
    pub(crate) has_scattered_numbers: bool,
}

/// Two times, as text, that limit which commit timestamps can be trusted.
#[derive(Clone, Debug)]
pub(crate) struct CommitTimes {
    /// A row with an earlier timestamp got it from a table rewrite or a restore.
    pub(crate) loaded: String,
    /// When the statistics were last reset. They do not show updates before this time.
    pub(crate) counted: String,
}

/// Returns the [`Evidence`] of table $1, preferring the column $2. A sequence with a cache does not count, because each
/// session takes its own range of numbers. Neither does one with larger steps, from which an application allocates ids.
///
/// A restore creates the indexes after it has loaded the rows, and a rewrite replaces the TOAST table. `offset 0` keeps the
/// planner from visiting every sequence of the database.
const EVIDENCE: &str = "
select case when current_setting('track_commit_timestamp')::boolean and not exists (
    select from (select c.oid union select relid from pg_partition_tree(c.oid)) t
    where pg_stat_get_tuples_updated(t.oid) > 0)
  then greatest('-infinity',
    (select min(coalesce(pg_xact_commit_timestamp(xmin), '-infinity')) from pg_index where indrelid = c.oid),
    (select pg_xact_commit_timestamp(xmin) from pg_attribute where attrelid = c.reltoastrelid and attnum = -1))::text end,
  greatest('-infinity', (select stats_reset from pg_stat_archiver),
    (select stats_reset from pg_stat_database where datname = current_database()))::text,
  serial.attname::text, serial.seqrelid, serial.rises
from pg_class c left join lateral (
  select a.attname, 1::oid as seqrelid, 0 as attnum, true as rises
  from pg_attribute a where a.attrelid = c.oid and a.attname = $2 and a.atttypid = 20
  union all
  select a.attname, s.seqrelid, a.attnum, s.seqcache = 1 and s.seqincrement = 1 and not s.seqcycle
  from pg_attribute a, lateral (
      select d.refobjid from pg_depend d where d.classid = 'pg_attrdef'::regclass
        and d.objid = (select f.oid from pg_attrdef f where f.adrelid = c.oid and f.adnum = a.attnum)
      union all
      select d.objid from pg_depend d
      where d.refclassid = 'pg_class'::regclass and d.refobjid = c.oid and d.refobjsubid = a.attnum and d.deptype = 'i'
      offset 0) used (id),
    lateral (select * from pg_sequence where seqrelid = used.id offset 0) s
  where a.attrelid = c.oid and a.atttypid in (20, 21, 23)
  order by rises desc, attnum limit 1) serial on true
where c.oid = $1::text::oid";

async fn order_evidence(admin: &Admin, table: u32) -> Result<Evidence, Error> {
    let parameters = [&table.to_string(), INSERT_ORDER];
    let rows = admin.query("inspect the outbox", Operation::Relay, EVIDENCE, &parameters).await?;
    let Some(row) = rows.first() else { return Ok(Evidence::default()) };
    let has_scattered_numbers = row.get::<_, Option<bool>>(4) == Some(false);
    let serial = row.get::<_, Option<String>>(2).zip(row.get(3)).filter(|_| !has_scattered_numbers);
    let is_standard = serial.as_ref().is_some_and(|(column, _)| column == INSERT_ORDER);
    let loaded = row.get::<_, Option<String>>(0).filter(|_| !is_standard);
    let commit_times = loaded.map(|loaded| CommitTimes { loaded, counted: row.get(1) });
    Ok(Evidence { commit_times, serial, has_scattered_numbers })
}
