//! Selects events by id, aggregate, type and time, in the outbox tables and in `postrider.quarantine`, and looks up their
//! payloads. The outbox is read with the operator's own privileges.

pub mod mapper;
pub mod stored;
pub mod wanted_ids;

use std::collections::HashMap;

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::{INTEGERS, Outbox, UUID};
use postrider_postgres::quarantine::spellings::canonical_uuid;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::source::backfill::{frames, order};
use postrider_postgres::sql::period::Period;
use postrider_postgres::sql::quote::{comma_list, quoted};
use postrider_postgres::{Admin, Error, FatalProblem, Reason, RelayTarget, TableName, literal, source};
use postrider_relay::{AggregateKey, Columns, Frame, Role};

/// An event must match every criterion that is set, and any one value of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// The ids of the events.
    pub ids: Vec<String>,
    /// The aggregates of the events.
    pub aggregates: Vec<AggregateKey>,
    /// The event types.
    pub types: Vec<String>,
    /// The earliest event time (inclusive), in any format that PostgreSQL accepts. A later due time takes its place.
    pub since: Option<String>,
    /// The latest event time (exclusive).
    pub until: Option<String>,
}

/// A row of an outbox table.
#[derive(Clone, Debug)]
pub struct OutboxRow {
    /// The row as a slot would send it: a relation message and an insert.
    pub frames: [Frame; 2],
    /// `None` if the table has no id column.
    pub id: Option<String>,
    /// The event time in microseconds since the Unix epoch, if the table has one.
    pub time_us: Option<i64>,
    /// Only [`last_rows`] sets this.
    pub place: Option<Place>,
}

/// Where an outbox row was when it was read.
#[derive(Clone, Debug)]
pub struct Place {
    table: u32,
    /// The partition that stores the row, or the table itself.
    relation: u32,
    ctid: String,
    xmin: String,
}

impl Place {
    /// Reads the whole row, whatever its size. If an update has moved it, it is found by its `id`, provided that no other row has that.
    pub async fn read(
        &self,
        admin: &Admin,
        outboxes: &[Outbox],
        id: Option<&str>,
    ) -> Result<Option<OutboxRow>, Error> {
        let Self { table, relation, ctid, xmin } = self;
        let Some(outbox) = outboxes.iter().find(|outbox| outbox.oid == *table) else { return Ok(None) };
        let in_place = format!("o.tableoid = {relation} and o.ctid = '{ctid}' and o.xmin = '{xmin}'");
        let moved = id.map(|id| outbox.has_id(&format!("{}::text", literal(id))));
        for condition in std::iter::once(in_place).chain(moved) {
            let (columns, from) = (select_list(outbox, &outbox.bytes(admin.encoding())), outbox.from());
            let statement = format!("select {columns} from {from} o where {condition} limit 2");
            if let Ok([row]) = <[_; 1]>::try_from(read_rows(admin, outboxes, &statement, |row, _| row).await?)
            {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }
}

impl OutboxRow {
    /// A row of `outbox` whose values were selected with [`Outbox::bytes`] or [`Outbox::bounded_bytes`].
    pub fn of_cells(outbox: &Outbox, cells: &[Option<&[u8]>]) -> Self {
        let names: Vec<_> = outbox.names().map(str::as_bytes).collect();
        let types: Vec<_> = outbox.columns.iter().map(|column| column.type_id).collect();
        let frames = [frames::relation(outbox.oid, &names, &types), frames::insert(outbox.oid, cells)];
        Self { frames, id: None, time_us: None, place: None }
    }

    /// A row of `table` with these text columns.
    pub fn of_texts(table: &TableName, columns: &[(&str, &str)]) -> Self {
        const TEXT: u32 = 25;
        let names = [&*table.schema, &table.table].into_iter().chain(columns.iter().map(|(name, _)| *name));
        let names: Vec<_> = names.map(str::as_bytes).collect();
        let cells: Vec<_> = columns.iter().map(|(_, value)| Some(value.as_bytes())).collect();
        let frames = [frames::relation(1, &names, &vec![TEXT; columns.len()]), frames::insert(1, &cells)];
        Self { frames, id: None, time_us: None, place: None }
    }
}

/// An SQL condition that holds if a part of the event is one of `values`. A UUID or integer column is compared as
/// such, so that its index applies.
fn is_one_of(outbox: &Outbox, columns: &Columns, role: Role, values: &[&str]) -> String {
    let source = columns.get(role);
    let column = outbox.find_column(&source.column).filter(|_| source.default.is_none());
    let (part, values) = (outbox.part_value(role), values.iter());
    let (part, list): (_, Vec<_>) = match column.map(|column| column.type_id) {
        Some(UUID) => (part, values.filter_map(|value| Some(literal(&canonical_uuid(value)?))).collect()),
        Some(type_id) if INTEGERS.contains(&type_id) => {
            (part, values.filter_map(|value| Some(value.parse::<i64>().ok()?.to_string())).collect())
        }
        _ => (format!("{part}::text"), values.map(|value| literal(value)).collect()),
    };
    if list.is_empty() { "false".to_owned() } else { format!("{part} in ({})", comma_list(list)) }
}

/// Fails if a part of the event has neither a column nor a default, so that no condition on it could match.
fn require_part(outbox: &Outbox, role: Role, why: &str) -> Result<(), FatalProblem> {
    if outbox.part_value(role) != "null" {
        return Ok(());
    }
    let what = format!("the table {} has no column for outbox.{}", outbox.name, role.as_str());
    Err(FatalProblem::new(Reason::MissingColumn, what, why))
}

impl EventFilter {
    /// An SQL condition on the outbox row `o`.
    pub fn condition(&self, outbox: &Outbox, columns: &Columns) -> String {
        let is = |role, values: &[&str]| is_one_of(outbox, columns, role, values);
        let mut terms = Vec::new();
        for (role, values) in [(Role::Id, &self.ids), (Role::EventType, &self.types)] {
            if !values.is_empty() {
                terms.push(is(role, &values.iter().map(String::as_str).collect::<Vec<_>>()));
            }
        }
        if !self.aggregates.is_empty() {
            let one = |key: AggregateKey| {
                let (kind, id) = key.parts();
                format!("({} and {})", is(Role::AggregateType, &[kind]), is(Role::AggregateId, &[id]))
            };
            let all: Vec<String> = self.aggregates.iter().flat_map(AggregateKey::readings).map(one).collect();
            terms.push(format!("({})", all.join(" or ")));
        }
        terms.extend(self.period().terms(&outbox.time().unwrap_or_default(), outbox.due_time().as_deref()));
        if terms.is_empty() { "true".to_owned() } else { terms.join(" and ") }
    }

    fn period(&self) -> Period<'_> {
        Period { since: self.since.as_deref(), until: self.until.as_deref() }
    }

    /// Checks that the table has ids if this filter names any. Generated ids exist only in messages and stored events.
    pub fn check_ids(&self, outbox: &Outbox) -> Result<(), FatalProblem> {
        let why = "--id cannot find a row whose id is generated; select the events with --aggregate";
        if self.ids.is_empty() { Ok(()) } else { require_part(outbox, Role::Id, why) }
    }

    /// Checks that the table has the aggregate, the type and the time if this filter needs them.
    pub fn check(&self, outbox: &Outbox) -> Result<(), FatalProblem> {
        if !self.aggregates.is_empty() {
            for role in [Role::AggregateType, Role::AggregateId] {
                require_part(outbox, role, "--aggregate needs that column; correct the setting")?;
            }
        }
        if !self.types.is_empty() {
            require_part(outbox, Role::EventType, "--type needs that column; correct the setting")?;
        }
        if (self.since.is_some() || self.until.is_some()) && outbox.time().is_none() {
            let what = format!("the table {} has no column for outbox.occurred_at", outbox.name);
            let why =
                "--since and --until need a timestamp column; select the events with --id or --aggregate";
            return Err(FatalProblem::new(Reason::MissingColumn, what, why));
        }
        Ok(())
    }
}

/// Describes the target's tables, and fails if one is missing or cannot be searched with `filter`.
pub async fn searchable_outboxes(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &EventFilter,
) -> Result<Vec<Outbox>, Error> {
    let outboxes = source::outboxes(admin, target, columns).await?;
    if let Some(missing) = target.tables().iter().find(|name| outboxes.iter().all(|one| one.name != **name)) {
        return Err(FatalProblem::no_table(missing, "check outbox.table").into());
    }
    outboxes.iter().try_for_each(|outbox| filter.check(outbox))?;
    Ok(outboxes)
}

/// Returns the size as text of the outbox rows with each of these ids.
pub async fn sizes_by_id(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    ids: Vec<String>,
) -> Result<HashMap<String, usize>, Error> {
    let (what, mut sizes) = ("measure the events", HashMap::new());
    if ids.is_empty() {
        return Ok(sizes);
    }
    let filter = EventFilter { ids, ..EventFilter::default() };
    let outboxes = searchable_outboxes(admin, target, columns, &filter).await?;
    for outbox in &outboxes {
        let Some(id) = outbox.part(Role::Id) else { continue };
        let statement = format!(
            "select format('%s', {id}) as id, octet_length(row(o.*)::text)::oid as size from {} o where {}",
            outbox.from(),
            filter.condition(outbox, columns)
        );
        source::create_helper_functions(admin, what, &statement).await?;
        let rows = admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await;
        for row in rows.map_err(|error| with_select_grants(admin, error, &outboxes))? {
            *sizes.entry(row.get("id")).or_default() += row.get::<_, u32>("size") as usize;
        }
    }
    Ok(sizes)
}

/// Reads the outbox rows with these ids. Choose them with [`sizes_by_id`], because all are held in memory.
pub async fn outbox_rows_by_id(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    ids: Vec<String>,
) -> Result<Vec<OutboxRow>, Error> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let filter = EventFilter { ids, ..EventFilter::default() };
    let outboxes = searchable_outboxes(admin, target, columns, &filter).await?;
    last_rows(admin, &outboxes, columns, &filter, u32::MAX, |_| "null".to_owned(), |row, _| row).await
}

/// Reads the last `limit` matching rows in sending order, and passes one at a time to `keep`. Each comes with the result
/// of the query, which includes the select list `more`. Give those columns names, and read them by name.
pub async fn last_rows<T>(
    admin: &Admin,
    outboxes: &[Outbox],
    columns: &Columns,
    filter: &EventFilter,
    limit: u32,
    more: impl Fn(&Outbox) -> String,
    mut keep: impl FnMut(OutboxRow, &tokio_postgres::Row) -> T,
) -> Result<Vec<T>, Error> {
    let table = |outbox: &Outbox| {
        format!(
            "select e.number, o.tableoid as place_relation, o.ctid::text as place_ctid, o.xmin::text as place_xmin, {}, {}
             from e join {} o on o.tableoid = e.relation and o.ctid = e.place where e.outbox = {}",
            row_columns(admin, outbox),
            more(outbox),
            outbox.from(),
            outbox.oid
        )
    };
    let condition = |outbox: &Outbox| filter.condition(outbox, columns);
    let ordered = if filter.ids.is_empty() && filter.aggregates.is_empty() {
        order::last_in_order(outboxes, condition, limit)
    } else {
        order::by_due_time(outboxes, condition)
    };
    let statement = format!(
        "with e as materialized (select * from ({ordered}) e order by e.number desc limit {limit}) {} order by 1",
        outboxes.iter().map(table).collect::<Vec<_>>().join(" union all ")
    );
    let keep = |row: OutboxRow, result: &tokio_postgres::Row| {
        let place = Place {
            table: result.get("outbox"),
            relation: result.get("place_relation"),
            ctid: result.get("place_ctid"),
            xmin: result.get("place_xmin"),
        };
        keep(OutboxRow { place: Some(place), ..row }, result)
    };
    read_rows(admin, outboxes, &statement, keep).await
}

/// The select list from which [`read_rows`] builds an [`OutboxRow`], for the row `o`.
pub(crate) fn row_columns(admin: &Admin, outbox: &Outbox) -> String {
    select_list(outbox, &outbox.bounded_bytes(admin.encoding()))
}

fn select_list(outbox: &Outbox, cells: &str) -> String {
    format!(
        "{}::oid as outbox, {cells} as cells, {} as id_text, {} as time_us",
        outbox.oid,
        outbox.part(Role::Id).map_or("null::text".to_owned(), |id| format!("format('%s', {id})")),
        unix_us(outbox.time().as_deref().unwrap_or("null")),
    )
}

/// Runs a statement that selects [`row_columns`], and passes one row at a time to `keep`.
pub(crate) async fn read_rows<T>(
    admin: &Admin,
    outboxes: &[Outbox],
    statement: &str,
    mut keep: impl FnMut(OutboxRow, &tokio_postgres::Row) -> T,
) -> Result<Vec<T>, Error> {
    let what = "look for the events";
    source::create_helper_functions(admin, what, statement).await?;
    let read = |row: &tokio_postgres::Row| {
        let outbox = outboxes.iter().find(|outbox| outbox.oid == row.get::<_, u32>("outbox"))?;
        let cells = OutboxRow::of_cells(outbox, &row.get::<_, Vec<_>>("cells"));
        Some(OutboxRow { id: row.get("id_text"), time_us: row.get("time_us"), ..cells })
    };
    let mut kept = Vec::new();
    let query = admin.client().for_each_row(statement, &[], |result| {
        kept.extend(read(&result).map(|row| keep(row, &result)));
    });
    let result = admin.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, query).await;
    result.map_err(|error| with_select_grants(admin, error, outboxes))?;
    Ok(kept)
}

/// Evaluates a time that an operator has typed, and returns it in RFC 3339 format. `ago_s` is subtracted from it.
/// The inner error says why it is not a valid time.
pub async fn resolve_time(admin: &Admin, text: &str, ago_s: u64) -> Result<Result<String, String>, Error> {
    // A named zone skips or repeats an hour when its clocks change, and PostgreSQL then guesses.
    let is_zone = |word: &&str| word.starts_with(char::is_alphabetic) && word.contains('/');
    let is_unclear = text.split(' ').find(is_zone).map_or("false".to_owned(), |zone| {
        let zone = literal(zone);
        format!("isfinite(t) and $1::timestamp <> all (array[t at time zone {zone}])
            or isfinite(t) and $1::timestamp in ((t - interval '1h') at time zone {zone}, (t + interval '1h') at time zone {zone})")
    });
    let statement = format!(
        r#"select case when t between '0001-01-01' and '9999-12-31' then
             regexp_replace(to_char(t, 'YYYY-MM-DD"T"HH24:MI:SS.US'), '\.?0*$', '') || 'Z' else t::text end, {is_unclear}
           from (select $1::timestamptz - {ago_s} * interval '1 second') given (t)"#
    );
    match admin.query("read the time", Operation::Operate, &statement, &[text]).await {
        Ok(rows) if rows[0].get(1) => Ok(Err(
            "the clocks of that zone skip or repeat this time; give an offset such as +02:00".to_owned(),
        )),
        Ok(rows) => Ok(Ok(rows[0].get(0))),
        Err(error) if error.is_about_a_value() => Ok(Err("it is not a valid date or time zone".to_owned())),
        Err(error) => Err(error),
    }
}

/// Compares two times that [`resolve_time`] has accepted, each given as its `text` and `ago_s`. One statement evaluates both, so
/// that equal ages are equal times.
pub async fn is_earlier(admin: &Admin, one: (&str, u64), other: (&str, u64)) -> Result<bool, Error> {
    let statement = format!(
        "select $1::timestamptz - {} * interval '1 second' < $2::timestamptz - {} * interval '1 second'",
        one.1, other.1
    );
    Ok(admin.query("compare the times", Operation::Operate, &statement, &[one.0, other.0]).await?[0].get(0))
}

/// Converts a time that PostgreSQL has printed to microseconds since the Unix epoch.
pub async fn read_time_us(admin: &Admin, time: Option<&str>) -> Result<Option<i64>, Error> {
    let Some(time) = time else { return Ok(None) };
    Ok(admin
        .query("read the time", Operation::Operate, &format!("select {}", unix_us("$1")), &[time])
        .await?[0]
        .get(0))
}

/// An SQL expression for a time in microseconds since the Unix epoch, or NULL if it is infinite or remote. `offset 0` keeps the
/// planner from evaluating `time` three times.
pub fn unix_us(time: &str) -> String {
    format!(
        "(select (extract(epoch from t) * 1000000)::bigint from (select ({time})::timestamptz offset 0) given (t)
          where t between '0001-01-01' and '9999-12-31')"
    )
}

/// The outbox tables in which payloads are looked up.
#[derive(Clone, Debug)]
pub struct Payloads(Vec<Outbox>);

/// Describes the outbox tables and checks that the role can read them.
pub async fn payloads(admin: &Admin, target: &RelayTarget, columns: &Columns) -> Result<Payloads, Error> {
    let outboxes = source::outboxes(admin, target, columns).await?;
    for outbox in &outboxes {
        let probe = format!("select o from {} o limit 0", outbox.from());
        let result = admin.query("read the outbox", Operation::Operate, &probe, &[]).await;
        result.map_err(|error| with_select_grants(admin, error, &outboxes))?;
    }
    Ok(Payloads(outboxes))
}

/// Returns the payload of the event with this id: `bytea` unchanged, and other types as UTF-8 text. The
/// outer `None` means that no table has the row. The id column should be indexed.
pub async fn payload(admin: &Admin, payloads: &Payloads, id: &str) -> Result<Option<Option<Vec<u8>>>, Error> {
    for outbox in &payloads.0 {
        let columns = outbox.column(Role::Id).zip(outbox.payload(admin.encoding()));
        let Some((id_column, payload)) = columns else { continue };
        // An untyped literal takes the column's type, so the column's index applies.
        let statement =
            format!("select {payload} from {} o where {id_column} = {}", outbox.from(), literal(id));
        match admin.query("read a payload", Operation::Operate, &statement, &[]).await {
            Ok(rows) if rows.is_empty() => {}
            Ok(rows) => return Ok(Some(rows[0].get(0))),
            // An id that is invalid for the column's type matches no row.
            Err(error) if error.is_about_a_value() => {}
            Err(error) => return Err(with_select_grants(admin, error, &payloads.0)),
        }
    }
    Ok(None)
}

/// Adds the SELECT grants for the outbox tables to a privilege error.
pub fn with_select_grants(admin: &Admin, error: Error, outboxes: &[Outbox]) -> Error {
    let names: Vec<&str> = outboxes
        .iter()
        .flat_map(|outbox| [outbox.name.schema.as_str(), outbox.name.table.as_str()])
        .collect();
    error.if_denied_on(&names, |problem| {
        let role = quoted(&admin.server().user);
        problem.why = format!("role {role} may not read the outbox");
        let grant = |outbox: &Outbox| format!("grant select on {} to {role}", outbox.name);
        problem.cure = outboxes.iter().map(grant).collect();
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_postgres::outbox_table::Column;

    fn table(id: u32, occurred_at: u32) -> Outbox {
        let types = [("id", id), ("aggregate_type", 25), ("aggregate_id", 25), ("occurred_at", occurred_at)];
        let columns =
            types.map(|(name, type_id)| Column { name: name.to_owned(), type_id, number: 0 }).to_vec();
        Outbox::new(TableName::default_outbox(), 7, columns)
    }

    #[test]
    fn filter_values_are_quoted() {
        let filter = EventFilter {
            ids: vec!["'; drop".to_owned()],
            aggregates: vec![AggregateKey::new("order", "4'2")],
            since: Some("yesterday".to_owned()),
            ..EventFilter::default()
        };
        let condition = |outbox| filter.condition(&outbox, &Columns::default());
        assert_eq!(
            condition(table(25, 1184)),
            "o.\"id\"::text in ('''; drop') \
             and ((o.\"aggregate_type\"::text in ('order') and o.\"aggregate_id\"::text in ('4''2'))) \
             and o.\"occurred_at\" >= 'yesterday'::timestamptz"
        );
        // A text column can be parsed as a timestamp, but a numeric one cannot.
        assert!(condition(table(25, 1043)).contains("pg_temp.postrider_time(o.\"occurred_at\") >= "));
        assert!(filter.check(&table(25, 1043)).is_ok() && filter.check(&table(25, 20)).is_err());
    }

    #[test]
    fn ids_are_compared_in_the_type_of_their_column() {
        let ids = ["{5B0C1A9E7F0E4F6E9A542F1F3B6F8A11}", "007", "x"].map(str::to_owned).to_vec();
        let filter = EventFilter { ids, ..EventFilter::default() };
        let condition = |type_id| filter.condition(&table(type_id, 1184), &Columns::default());
        assert_eq!(condition(2950), "o.\"id\" in ('5b0c1a9e-7f0e-4f6e-9a54-2f1f3b6f8a11')");
        assert_eq!(condition(20), "o.\"id\" in (7)");
    }
}
