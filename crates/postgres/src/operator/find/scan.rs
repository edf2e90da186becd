//! Reads a selection of any size from the outbox in pages, for `postrider verify`.
//!
//! One statement sorts the keys of the selected rows and returns the first and the last of each page. Each page is then
//! a statement of its own, so no transaction, snapshot or cursor lasts. The key is a unique index, which an update
//! does not change. A table without one is read by physical location, so a row that is updated meanwhile can be left out
//! or read twice.

use postrider_relay::Role;
use tokio_postgres::Row;

use super::{Evidence, FoundEvents, FoundRow, Outstanding, RowProof, WHAT, outstanding};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::marking::row::key::{Lookup, TableKey};
use crate::marking::skipped::{is_after_skipped_ranges, may_be_older};
use crate::operator::events::{
    EventFilter, OutboxRow, read_rows, row_columns, searchable_outboxes, unix_us, with_select_grants,
};
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::outbox_table::{Column, Outbox};
use crate::preflight::coverage::gap::Gap;
use crate::sql::quote::{comma_list, literal, text_array};
use crate::sql::target::{RelayTarget, TableName};
use crate::{preflight, source};

/// A page of this size makes the cost of planning and of the round trips negligible. Its payloads are not kept in memory.
const PAGE_ROWS: i64 = 2000;

/// A type with a lower OID is built in. The comparison operators of other types are not on the session's `search_path`.
const FIRST_USER_OID: u32 = 16384;

/// The selected rows of all outbox tables, and the relay's position before any of them was read.
pub struct Scan<'a> {
    admin: &'a Admin,
    target: &'a RelayTarget,
    tables: Vec<Table>,
    pages: Vec<Page>,
    evidence: Evidence,
}

struct Table {
    outbox: Outbox,
    /// The SQL condition that selects the row `o`.
    condition: String,
    /// The SQL expressions that together identify the row `o`.
    key: Vec<String>,
}

/// The selected rows of one table between two keys, inclusive.
#[derive(Debug)]
pub struct Page {
    /// An index into [`Scan::tables`].
    table: usize,
    first: Vec<String>,
    last: Vec<String>,
    /// The number of rows that the page had when the scan began.
    pub rows: u64,
}

/// The values by which a row is selected again.
#[derive(Debug)]
pub struct ScannedRow {
    /// Identifies the row within its page.
    pub key: String,
    /// The value that `--type` compares.
    pub event_type: Option<String>,
    /// The time that `--since` and `--until` compare, in microseconds since the Unix epoch.
    pub time_us: Option<i64>,
}

/// What [`Scan::examine`] adds to a [`FoundRow`].
#[derive(Debug)]
pub struct Examined {
    /// See [`ScannedRow::key`].
    pub key: String,
    /// The event was not sent before this time, in microseconds since the Unix epoch.
    pub earliest_us: Option<i64>,
    /// Refines the row's [`RowProof`].
    pub standing: Standing,
}

/// Distinguishes the cases in which a [`RowProof`] does not show whether the relay should have sent a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The row may be older than the relay.
    Older,
    /// The relay has yet to reach the row.
    Ahead,
    /// The relay has passed the row, but may have seen other values, because the table's statistics show updates.
    Updated,
    /// None of these applies.
    Other,
}

impl<'a> Scan<'a> {
    /// Selects the rows that match `filter`. With `before`, it leaves out those that are known not to be earlier than that
    /// time. Unlike `filter.until`, this keeps the rows that have no time.
    pub async fn begin(
        admin: &'a Admin,
        target: &'a RelayTarget,
        filter: &EventFilter,
        before: Option<&str>,
    ) -> Result<Self, Error> {
        preflight::require_current_schema(admin).await?;
        let outboxes = searchable_outboxes(admin, target, target.mapping(), filter).await?;
        let evidence = Evidence::read(admin, target, &outboxes).await?;
        let (mut tables, mut pages) = (Vec::new(), Vec::new());
        for outbox in outboxes {
            let mut condition = filter.condition(&outbox, target.mapping());
            if let Some(before) = before {
                let (time, due) = times(&outbox);
                condition =
                    format!("{condition} and (greatest({time}, {due}) < {}) is not false", literal(before));
            }
            let table = Table { key: key(admin, target, &outbox).await?, outbox, condition };
            pages.extend(table.pages(admin, tables.len()).await?);
            tables.push(table);
        }
        Ok(Self { admin, target, tables, pages, evidence })
    }

    /// The pages of all tables.
    pub fn pages(&self) -> &[Page] {
        &self.pages
    }

    /// A table that has no column for `outbox.id`.
    pub fn table_without_ids(&self) -> Option<&TableName> {
        self.find_table(|outbox| outbox.part(Role::Id).is_none())
    }

    /// A table that has no column for `outbox.occurred_at`.
    pub fn table_without_times(&self) -> Option<&TableName> {
        self.find_table(|outbox| outbox.time().is_none())
    }

    fn find_table(&self, lacks_column: impl Fn(&Outbox) -> bool) -> Option<&TableName> {
        let mut outboxes = self.tables.iter().map(|table| &table.outbox);
        outboxes.find(|outbox| lacks_column(outbox)).map(|outbox| &outbox.name)
    }

    /// Whether a relay holds the slot or the lease.
    pub fn is_active(&self) -> bool {
        self.evidence.is_active
    }

    /// What keeps a relay from running.
    pub fn problem(&self) -> Option<&FatalProblem> {
        self.evidence.problem.as_ref()
    }

    /// The relay's open gaps.
    pub fn gaps(&self) -> &[Gap] {
        &self.evidence.gaps
    }

    /// Passes each row of a page to `keep`, with the database's time in microseconds since the Unix epoch.
    pub async fn read<T>(
        &self,
        page: &Page,
        mut keep: impl FnMut(&OutboxRow, ScannedRow, i64) -> T,
    ) -> Result<Vec<T>, Error> {
        let table = &self.tables[page.table];
        let (time, due) = times(&table.outbox);
        let columns = format!(
            "({})::text as type_text, {} as due_us, {} as now_us",
            table.outbox.part_value(Role::EventType),
            unix_us(&format!("case when {due} > {time} then {due} end")),
            unix_us("now()")
        );
        let keep = |row: OutboxRow, result: &Row| {
            let time_us = result.get::<_, Option<i64>>("due_us").or(row.time_us);
            let scanned =
                ScannedRow { key: result.get("key_text"), event_type: result.get("type_text"), time_us };
            keep(&row, scanned, result.get("now_us"))
        };
        table.read(self.admin, page, &columns, "true", keep).await
    }

    /// Does what [`super::find_events`] does, for the rows of a page that have these keys and still exist. The second
    /// result has one element for each row of the first.
    pub async fn examine(
        &self,
        page: &Page,
        keys: impl IntoIterator<Item: ToString>,
        mut on_row: impl FnMut(&OutboxRow, i64),
        ask_relay: impl AsyncFn() -> Option<Outstanding>,
    ) -> Result<(FoundEvents, Vec<Examined>), Error> {
        let (table, evidence) = (&self.tables[page.table], &self.evidence);
        let (time, due) = times(&table.outbox);
        let columns = format!(
            "{}, {} as is_older, {} as is_after_ranges, pg_stat_get_tuples_updated(o.tableoid) > 0 as has_updates,
             {} as earliest_us",
            evidence.columns(&table.outbox),
            may_be_older(self.target, &table.outbox),
            is_after_skipped_ranges(self.target.slot()),
            unix_us(&format!("greatest(least({time}, {}), {due})", table.outbox.written_time()))
        );
        let judge = |row: OutboxRow, result: &Row| {
            on_row(&row, result.get("now_us"));
            let row = evidence.judge(row, result);
            let standing = self.standing(&row, result);
            (row, Examined { key: result.get("key_text"), earliest_us: result.get("earliest_us"), standing })
        };
        let is_wanted = format!("{} = any ({})", table.key_text(), text_array(keys));
        let rows = table.read(self.admin, page, &columns, &is_wanted, judge).await?;
        let (mut rows, examined): (Vec<_>, _) = rows.into_iter().unzip();
        if evidence.is_active {
            Box::pin(outstanding::pass_others(self.admin, self.target, &mut rows, ask_relay)).await?;
        }
        Ok((evidence.complete(self.admin, rows, Vec::new()).await?, examined))
    }

    fn standing(&self, row: &FoundRow, result: &Row) -> Standing {
        let contains_row = |gap: &Gap| {
            gap.relation.is_none_or(|oid| oid == row.relation)
                && (gap.from..gap.to.unwrap_or(u64::MAX)).contains(&row.xid.cast_unsigned())
        };
        match &row.proof {
            RowProof::Unusable(problem) if problem.reason == Reason::ExistingRows => Standing::Ahead,
            _ if result.get("is_older") => Standing::Older,
            // A gap holds the position back, so only a stopped relay is a reason to expect a later row to be unsent.
            RowProof::Gap(_) if !self.is_active() && !self.gaps().iter().any(contains_row) => Standing::Ahead,
            // A new row with an old event time also counts as skipped.
            RowProof::Skipped if result.get("is_after_ranges") && !result.get::<_, bool>("passed") => {
                Standing::Ahead
            }
            RowProof::Passed | RowProof::Unmarked if result.get("has_updates") => Standing::Updated,
            _ => Standing::Other,
        }
    }
}

impl Table {
    /// Divides the selected rows into pages. `number` is the table's index.
    async fn pages(&self, admin: &Admin, number: usize) -> Result<Vec<Page>, Error> {
        let names: Vec<_> = (0..self.key.len()).map(|at| format!("key_{at}")).collect();
        let statement = format!(
            "select number, array[{texts}] as key from (
               select row_number() over sorted, lead(true) over sorted is null, {key}
               from {from} o where {condition} window sorted as (order by {key})) r (number, is_last, {names})
             where number % {PAGE_ROWS} <= 1 or is_last order by number",
            texts = comma_list(names.iter().map(|name| format!("format('%s', {name})"))),
            names = comma_list(&names),
            key = comma_list(&self.key),
            from = self.outbox.from(),
            condition = self.condition,
        );
        source::create_helper_functions(admin, WHAT, &statement).await?;
        let rows = admin.query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await;
        let rows =
            rows.map_err(|error| with_select_grants(admin, error, std::slice::from_ref(&self.outbox)))?;
        // A last page of one row has only one bound.
        let page = |bounds: &[Row]| {
            let (first, last) = (&bounds[0], &bounds[bounds.len() - 1]);
            let rows = last.get::<_, i64>("number").abs_diff(first.get("number")) + 1;
            Page { table: number, first: first.get("key"), last: last.get("key"), rows }
        };
        Ok(rows.chunks(2).map(page).collect())
    }

    fn key_text(&self) -> String {
        format!("row({})::text", comma_list(&self.key))
    }

    /// Reads the rows of a page that meet the condition `is_wanted`, with the select list `more`.
    async fn read<T>(
        &self,
        admin: &Admin,
        page: &Page,
        more: &str,
        is_wanted: &str,
        keep: impl FnMut(OutboxRow, &Row) -> T,
    ) -> Result<Vec<T>, Error> {
        let is_between = |columns: usize| {
            let [first, last] = [&page.first, &page.last]
                .map(|key| comma_list(key[..columns].iter().map(|text| literal(text))));
            let key = comma_list(&self.key[..columns]);
            format!("({key}) >= ({first}) and ({key}) <= ({last})")
        };
        // The planner does not recognize a comparison of several columns as a narrow range.
        let mut terms = vec![is_between(1), self.condition.clone(), is_wanted.to_owned()];
        terms.extend((self.key.len() > 1).then(|| is_between(self.key.len())));
        let statement = format!(
            "select {}, {} as key_text, {more} from {} o where {}",
            row_columns(admin, &self.outbox),
            self.key_text(),
            self.outbox.from(),
            terms.join(" and ")
        );
        read_rows(admin, std::slice::from_ref(&self.outbox), &statement, keep).await
    }
}

/// Chooses [`Table::key`].
async fn key(admin: &Admin, target: &RelayTarget, outbox: &Outbox) -> Result<Vec<String>, Error> {
    let column = |name: &String| {
        outbox.find_column(name).filter(|it| it.type_id < FIRST_USER_OID).map(Column::reference)
    };
    let key = TableKey::find_unique(admin, target, outbox).await?.filter(|key| key.lookup == Lookup::Index);
    let columns = key.and_then(|key| key.columns.key.iter().map(column).collect());
    Ok(columns.unwrap_or_else(|| vec!["o.ctid".to_owned(), "o.tableoid".to_owned()]))
}

/// SQL expressions for the event time and the due time of the row `o`. Each is null if the table has no such column.
fn times(outbox: &Outbox) -> (String, String) {
    let typed = |time: Option<String>| format!("({})::timestamptz", time.as_deref().unwrap_or("null"));
    (typed(outbox.time()), typed(outbox.due_time()))
}
