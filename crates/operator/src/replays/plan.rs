//! Chooses the rows of a replay, and submits them to the relay.
//!
//! Each row is embedded in a request in `postrider.command`. The relay receives it through the slot, in order
//! with other events, and needs no access to the outbox. The request is deleted in the same transaction, so
//! the copy of the payload exists only in the WAL or in `postrider.captured`.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use postrider_lookup::events::{EventFilter, searchable_outboxes, with_select_grants};
use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::quarantine::CANCELLED;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::source::backfill::order;
use postrider_postgres::sql::quote::comma_list;
use postrider_postgres::sql::state::RowState::Scheduled;
use postrider_postgres::{Admin, Error, FatalProblem, Reason, RelayTarget, literal, source};
use postrider_relay::{Columns, Lsn, Role, RowFilter};
use serde_json::json;
use tokio::sync::Mutex;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

/// Where a replay sends its events.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplayTo<'a> {
    /// Each event takes its own route.
    OwnRoute,
    /// Another exchange.
    Exchange(&'a str),
    /// One queue.
    Queue(&'a str),
}

const WHAT: &str = "look for the events";

/// The number of rows that are fetched at once, and the most that one transaction submits.
const PAGE_ROWS: usize = 500;

/// Finds the matching rows that are currently in the outbox tables.
pub(crate) async fn plan_replay_of(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &EventFilter,
) -> Result<ReplayPlan, Error> {
    let outboxes = outboxes_with_ids(admin, target, columns, filter).await?;
    ReplayPlan::read(admin, outboxes, |outbox| filter.condition(outbox, columns)).await
}

/// Describes the outbox tables, and fails if the events of one cannot be sent again with their ids.
pub(crate) async fn outboxes_with_ids(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &EventFilter,
) -> Result<Vec<Outbox>, Error> {
    let outboxes = searchable_outboxes(admin, target, columns, filter).await?;
    if let Some(outbox) = outboxes.iter().find(|outbox| outbox.part(Role::Id).is_none()) {
        let what = format!("the table {} has no column for outbox.id", outbox.name);
        let why = "its message ids are derived from WAL positions, which the table does not store, \
            so consumers would treat replayed events as new ones";
        return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
    }
    Ok(outboxes)
}

/// Submits some rows of the plan in one transaction, and returns the number that still existed. `id` comes from
/// [`super::control::start_replay`].
pub(crate) async fn submit_replay_rows(
    admin: &Admin,
    target: &RelayTarget,
    plan: &ReplayPlan,
    rows: &[RowLocation],
    to: ReplayTo<'_>,
    id: i64,
) -> Result<u64, Error> {
    let what = "submit the replay requests";
    let statement = insert_statement(target, plan, rows, to, id);
    admin.begin(what).await?;
    let mut ids = Vec::<i64>::new();
    query_locations(admin, what, &statement, rows, |row| ids.push(row.get("id"))).await?;
    let delete = include_str!("plan/delete_requests.sql");
    admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, delete, &[(&ids, Type::INT8_ARRAY)]).await?;
    admin.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, admin.client().end("commit")).await?;
    Ok(ids.len() as u64)
}

/// Counts by reason the events of a replay that were quarantined at or after this position.
pub(crate) async fn parked_replay_rows(
    admin: &Admin,
    target: &RelayTarget,
    since: Lsn,
    id: i64,
) -> Result<Vec<(String, u64)>, Error> {
    let (what, slot, since) = ("count quarantined replays", target.slot(), since.to_string());
    let statement = include_str!("plan/count_parked.sql");
    let rows = admin.query(what, Operation::Operate, statement, &[slot, &since, &id.to_string()]).await?;
    Ok(rows.iter().map(|row| (row.get("reason"), row.get::<_, i64>("events").cast_unsigned())).collect())
}

/// Builds the INSERT of the requests, for [`query_locations`].
fn insert_statement(
    target: &RelayTarget,
    plan: &ReplayPlan,
    rows: &[RowLocation],
    to: ReplayTo<'_>,
    id: i64,
) -> String {
    let destination = match to {
        ReplayTo::OwnRoute => r#""exchange":null"#.to_owned(),
        ReplayTo::Exchange(name) => format!(r#""exchange":{}"#, json!(name)),
        ReplayTo::Queue(name) => format!(r#""exchange":"","queue":{}"#, json!(name)),
    };
    let limit = |row: &RowLocation| {
        plan.message_limits.get(&row.index).map_or("null".to_owned(), ToString::to_string)
    };
    let limits = comma_list(rows.iter().map(limit));
    // The relay cannot read a request with an oversized value, so such a value is left out unless the message needs it.
    let is_used =
        |column: &str| target.mapped_columns.iter().chain(&target.columns).any(|name| name == column);
    let table = |outbox: &Outbox| {
        let (slot, name) = (json!(target.slot()), json!([outbox.name.schema, outbox.name.table]));
        format!(
            r#"select e.at, concat({}, ',"messages":' || (array[{limits}]::integer[])[e.at]::text,
                 ',"fired":', ({})::text, ',"columns":', {}, '}}')::jsonb as argument
               {}"#,
            literal(&format!(r#"{{"id":{id},"slot":{slot},"table":{name},{destination}"#)),
            has_fired(target, outbox).as_deref().unwrap_or("false"),
            outbox.json_columns(is_used),
            from_locations(outbox)
        )
    };
    let tables: Vec<String> = plan.outboxes.iter().map(table).collect();
    format!(
        "insert into postrider.command (verb, argument)
         select 'replay', e.argument from ({}) e order by e.at returning id",
        tables.join(" union all ")
    )
}

/// An SQL condition that holds if the row `o` is due and no cancellation applies to it. Returns `None` if the table has
/// no due time.
///
/// The relay sends such a copy like any other. It stores the remaining ones as scheduled rows, and checks them when they
/// are due. The row `q` here stands for the stored copy, or for the original if that is still pending, because any
/// cancellation stops a pending event.
pub(crate) fn has_fired(target: &RelayTarget, outbox: &Outbox) -> Option<String> {
    let (due, id, slot) = (outbox.due_time()?, outbox.id_text()?, literal(target.slot()));
    let written = if outbox.inserted_us().is_some() { outbox.written_time() } else { "null".to_owned() };
    Some(format!(
        "case when {due} <= now() then (
           select not {CANCELLED} from (
             select {id} as outbox_id, {slot}::text as slot, coalesce({written}, now()) as committed_at, {due} as due_at,
               case when not exists (
                 select from (select * from postrider.quarantine where outbox_id = {id} offset 0) p
                 where p.slot = {slot} and p.state = {Scheduled} and p.replay_id is null) then 0 end as replay_id
             offset 0) q)
         else false end"
    ))
}

/// The locations of the rows that a replay selects, in sending order. It keeps a connection open.
///
/// The rows are sorted once and kept in a cursor, so this process has only one page of them in memory. The cursor outlives
/// its transaction, and therefore holds neither a snapshot nor a lock.
#[derive(Clone, Default)]
pub(crate) struct ReplayPlan {
    pub(crate) outboxes: Vec<Outbox>,
    /// The connection that has the cursor. Each use sets the cursor's position first, so a panic cannot leave it invalid.
    cursor: Option<Arc<AssertUnwindSafe<Mutex<Admin>>>>,
    /// For each row of the cursor, whether it is left out.
    is_removed: Vec<bool>,
    /// For the rows of the cursor whose later messages were discarded, the number of the others.
    pub(crate) message_limits: BTreeMap<usize, usize>,
    len: usize,
    is_order_approximate: bool,
}

impl ReplayPlan {
    /// Selects the rows `o` of `outboxes` that meet an SQL condition.
    pub(crate) async fn read(
        admin: &Admin,
        outboxes: Vec<Outbox>,
        condition: impl Fn(&Outbox) -> String,
    ) -> Result<Self, Error> {
        let table = |outbox: &Outbox| {
            format!(
                "select e.number, (select count(*) from e) as rows, (select bool_or(approximate) from e) as approximate, {}
                 from e join {} o on o.ctid = e.place and o.tableoid = e.relation where e.outbox = {}",
                RowLocation::columns(outbox),
                outbox.from(),
                outbox.oid
            )
        };
        let holder = admin.second_connection().await?;
        let client = holder.client();
        // A pooler keeps the session for this client only while a transaction is open.
        let statements = format!(
            "set local cursor_tuple_fraction = 1;
             declare replay_plan scroll cursor with hold for with e as materialized ({}) {} order by 1;
             commit; {}",
            order::by_due_time(&outboxes, condition),
            outboxes.iter().map(table).collect::<Vec<_>>().join(" union all "),
            if client.pooled { client.begin_sql() } else { String::new() }
        );
        holder.begin(WHAT).await?;
        source::create_helper_functions(&holder, WHAT, &statements).await?;
        let declared =
            holder.with_timeout(WHAT, Operation::Operate, SCAN_TIMEOUT, client.batch_execute(&statements));
        declared.await.map_err(|error| with_select_grants(admin, error, &outboxes))?;
        if client.pooled {
            holder.start_heartbeat();
        }
        let first = holder.query(WHAT, Operation::Operate, "fetch from replay_plan", &[]).await?.pop();
        let len =
            first.as_ref().map_or(0, |row| usize::try_from(row.get::<_, i64>("rows")).unwrap_or_default());
        Ok(Self {
            outboxes,
            cursor: Some(Arc::new(AssertUnwindSafe(Mutex::new(holder)))),
            is_removed: vec![false; len],
            message_limits: BTreeMap::new(),
            len,
            is_order_approximate: first.is_some_and(|row| row.get("approximate")),
        })
    }

    /// The number of selected events.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Whether the table lacks the evidence to send some aggregate's events in commit order.
    pub(crate) fn is_order_approximate(&self) -> bool {
        self.is_order_approximate
    }

    /// Whether no event was selected.
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of pages. A page can be empty.
    pub(crate) fn pages(&self) -> usize {
        self.is_removed.len().div_ceil(PAGE_ROWS)
    }

    /// Returns the rows of one page.
    pub(crate) async fn page(&self, number: usize) -> Result<Vec<RowLocation>, Error> {
        let Some(cursor) = &self.cursor else { return Ok(Vec::new()) };
        let (holder, first) = (cursor.lock().await, number * PAGE_ROWS);
        holder.batch(WHAT, Operation::Operate, &format!("move absolute {first} in replay_plan")).await?;
        let rows = holder
            .query(WHAT, Operation::Operate, &format!("fetch {PAGE_ROWS} from replay_plan"), &[])
            .await?;
        let rows = (first..).zip(&rows).filter(|(index, _)| !self.is_removed[*index]);
        Ok(rows.map(|(index, row)| RowLocation::read(index, row)).collect())
    }

    /// Leaves out the row at this place.
    pub(crate) fn remove(&mut self, index: usize) {
        self.len -= usize::from(!std::mem::replace(&mut self.is_removed[index], true));
    }

    /// How many messages of the row at this place may be sent.
    pub(crate) fn message_limit(&self, index: usize) -> usize {
        self.message_limits.get(&index).copied().unwrap_or(usize::MAX)
    }

    /// Returns the ids of the selected rows.
    pub(crate) async fn ids(&self) -> Result<Vec<String>, Error> {
        let mut ids = Vec::new();
        for number in 0..self.pages() {
            ids.extend(self.page(number).await?.into_iter().filter_map(|row| row.id));
        }
        Ok(ids)
    }

    /// Returns the size of each of these rows, as text. A deleted row has size 0.
    pub(crate) async fn sizes(&self, admin: &Admin, rows: &[RowLocation]) -> Result<Vec<usize>, Error> {
        let mut sizes = vec![0; rows.len()];
        for outbox in &self.outboxes {
            let size = "octet_length(row(o.*)::text)::oid as size";
            let note = |at: usize, row: &Row| sizes[at] = row.get::<_, u32>("size") as usize;
            select_at(admin, "measure the events", outbox, size, rows, note).await?;
        }
        Ok(sizes)
    }

    /// Removes the rows that `filter` rejects, and returns their number. `on_progress` receives the number of rows examined.
    pub(crate) async fn apply_filter(
        &mut self,
        admin: &Admin,
        filter: &RowFilter,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<usize, Error> {
        let read = |outbox: &Outbox| {
            let mut filtered = outbox.clone();
            filtered.columns.retain(|column| filter.reads(&column.name));
            Some(format!("{} as cells", filtered.bytes(admin.encoding())))
        };
        let is_rejected = |outbox: &Outbox, _: usize, row: &Row| {
            let columns = outbox.columns.iter().filter(|column| filter.reads(&column.name));
            let columns: Vec<_> = columns.map(|column| (&*column.name, column.type_id)).collect();
            !filter.matches(&columns, &row.get::<_, Vec<_>>("cells"))
        };
        self.remove_if(admin, "apply outbox.only", read, is_rejected, on_progress).await
    }

    /// Reads a select list for each row, removes the rows for which `is_unwanted` holds, and returns their number.
    /// `is_unwanted` also gets the row's place in the plan.
    pub(crate) async fn remove_if(
        &mut self,
        admin: &Admin,
        what: &str,
        columns: impl Fn(&Outbox) -> Option<String>,
        mut is_unwanted: impl FnMut(&Outbox, usize, &Row) -> bool,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<usize, Error> {
        let (before, mut examined) = (self.len, 0);
        for number in 0..self.pages() {
            let rows = self.page(number).await?;
            for outbox in &self.outboxes {
                let Some(columns) = columns(outbox) else { continue };
                let judge = |at: usize, row: &Row| {
                    if is_unwanted(outbox, rows[at].index, row) {
                        self.is_removed[rows[at].index] = true;
                        self.len -= 1;
                    }
                };
                select_at(admin, what, outbox, &columns, &rows, judge).await?;
            }
            examined += rows.len() as u64;
            on_progress(examined);
        }
        Ok(before - self.len)
    }
}

impl fmt::Debug for ReplayPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplayPlan").field("len", &self.len).finish_non_exhaustive()
    }
}

/// Reads `columns` for those of `rows` that are in this table. `visit` gets each result with its index in `rows`.
pub(super) async fn select_at(
    admin: &Admin,
    what: &str,
    outbox: &Outbox,
    columns: &str,
    rows: &[RowLocation],
    mut visit: impl FnMut(usize, &Row),
) -> Result<(), Error> {
    if !rows.iter().any(|row| row.table == outbox.oid) {
        return Ok(());
    }
    let statement = format!("select e.at::oid as at, {columns} {}", from_locations(outbox));
    query_locations(admin, what, &statement, rows, |row| visit(row.get::<_, u32>("at") as usize - 1, &row))
        .await
}

/// Identifies an outbox row of a plan.
///
/// A row is first looked for at its physical location, which needs no index. An update or a table rewrite moves it, and
/// it is then looked up by its id.
#[derive(Clone, Debug)]
pub(crate) struct RowLocation {
    /// The row's place in its plan.
    pub(crate) index: usize,
    pub(crate) table: u32,
    /// The partition that stores the row, or the table itself.
    relation: u32,
    ctid: String,
    xmin: String,
    pub(crate) id: Option<String>,
}

impl RowLocation {
    /// The select list that [`Self::read`] expects, for the row `o`.
    fn columns(outbox: &Outbox) -> String {
        let (table, id) = (outbox.oid, id_text(outbox));
        format!(
            "{table}::oid as outbox, o.tableoid as relation, o.ctid::text as place, o.xmin::text as xid, {id} as id"
        )
    }

    fn read(index: usize, row: &Row) -> Self {
        Self {
            index,
            table: row.get("outbox"),
            relation: row.get("relation"),
            ctid: row.get("place"),
            xmin: row.get("xid"),
            id: row.get("id"),
        }
    }
}

fn id_text(outbox: &Outbox) -> String {
    outbox.id_text().unwrap_or_else(|| "null::text".to_owned())
}

/// Builds a FROM clause with those of the given rows `o` that are still in this table. `e.at` counts the given rows from 1.
/// A row that has moved is left out if its id is not unique.
fn from_locations(outbox: &Outbox) -> String {
    format!(
        "from (
           with given as materialized (
             select * from unnest($1, $2, $3::tid[], $4::xid[], $5) with ordinality e (outbox, relation, place, xid, id, at)
             where e.outbox = {oid}),
           in_place as materialized (
             select e.at, e.relation, e.place from given e
             join {table} o on o.ctid = e.place and o.tableoid = e.relation and o.xmin = e.xid
             where {id} is not distinct from e.id),
           moved as materialized (select * from given where at not in (select at from in_place))
           select * from in_place
           union all
           select e.at, min(o.tableoid), min(o.ctid) from moved e join {table} o on {has_id}
           where exists (select from moved) group by e.at having count(*) = 1) e
         join {table} o on o.ctid = e.place and o.tableoid = e.relation",
        oid = outbox.oid,
        table = outbox.from(),
        id = id_text(outbox),
        has_id = outbox.has_id("e.id"),
    )
}

/// Runs a statement that contains [`from_locations`] for the given rows.
async fn query_locations(
    admin: &Admin,
    what: &str,
    statement: &str,
    rows: &[RowLocation],
    visit: impl FnMut(Row),
) -> Result<(), Error> {
    let (tables, relations, ctids, xmins, ids): (Vec<_>, Vec<_>, Vec<_>, Vec<_>, Vec<_>) =
        rows.iter().map(|row| (row.table, row.relation, &row.ctid, &row.xmin, &row.id)).collect();
    let parameters: [Parameter<'_>; 5] = [
        (&tables, Type::OID_ARRAY),
        (&relations, Type::OID_ARRAY),
        (&ctids, Type::TEXT_ARRAY),
        (&xmins, Type::TEXT_ARRAY),
        (&ids, Type::TEXT_ARRAY),
    ];
    source::create_helper_functions(admin, what, statement).await?;
    let query = admin.client().for_each_row(statement, &parameters, visit);
    admin.with_timeout(what, Operation::Operate, SCAN_TIMEOUT, query).await
}
