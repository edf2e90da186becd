//! Reads a selection of any size from the outbox in pages, for `postrider verify`.
//!
//! One statement sorts the keys of the selected rows and returns the first and the last of each page. Each page is then
//! a statement of its own, so no transaction, snapshot or cursor lasts. The key is a unique index, which an update
//! does not change. A table without one is read by physical location, so a row that is updated meanwhile can be left out
//! or read twice.

pub mod selection;

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::marking::row::key::{Lookup, TableKey};
use postrider_postgres::marking::skipped::{
    has_marked_all_sent_rows, is_after_skipped_ranges, may_be_older, may_have_changed_after_reading,
};
use postrider_postgres::outbox_table::{Column, Outbox};
use postrider_postgres::preflight::coverage::full_xid;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::sql::quote::{comma_list, text_array};
use postrider_postgres::{
    Admin, Error, FatalProblem, Gap, Reason, RelayTarget, TableName, literal, preflight, source,
};
use postrider_relay::Role;
use tokio_postgres::Row;

pub use self::selection::Selection;
use self::selection::{Conditions, times};
use super::{Evidence, FoundEvents, FoundRow, RowProof, WHAT, outstanding};
use crate::events::{OutboxRow, read_rows, row_columns, searchable_outboxes, unix_us, with_select_grants};
use crate::running_relay::Outstanding;

/// A page of this size makes the cost of planning and of the round trips negligible. Its payloads are not kept in memory.
pub(crate) const PAGE_ROWS: u64 = 2000;

/// A type with a lower OID is built in. The comparison operators of other types are not on the session's `search_path`.
const FIRST_USER_OID: u32 = 16384;

/// The selected rows of all outbox tables, and the relay's position before any of them was read.
pub struct Scan<'a> {
    admin: &'a Admin,
    target: &'a RelayTarget,
    tables: Vec<Table>,
    pages: Vec<Page>,
    evidence: Evidence,
    /// A row that has neither a mark nor a receipt was never sent.
    marks_sent_rows: bool,
    has_commit_times: bool,
}

struct Table {
    outbox: Outbox,
    conditions: Conditions,
    /// The SQL expressions that together identify the row `o`.
    key: Vec<String>,
    /// The key is the row's physical location.
    is_keyless: bool,
}

/// The selected rows of one table between two keys, inclusive.
#[derive(Debug)]
pub struct Page {
    /// The number of its table, in the order of `outbox.table`.
    pub table: usize,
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
    /// The value that `--id` compares.
    pub id: Option<String>,
    /// The value that `--type` compares. It is cut after 1,024 characters, which no message can have.
    pub event_type: Option<String>,
    /// The time that `--since` and `--until` compare, in microseconds since the Unix epoch.
    pub time_us: Option<i64>,
    /// The time by which the row is pruned, in the same unit. It needs [`Selection::deletable`].
    pub(crate) pruning_us: Option<i64>,
    /// When the row was written or fell due, in the same unit. It decides which of a consumer's patterns apply.
    pub sent_us: Option<i64>,
    /// When the row was written.
    pub age: Age,
}

/// The evidence of a row's age, the best first. The times are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Age {
    /// From the column `insert_order`.
    pub inserted_us: Option<i64>,
    /// The commit time, if it is certainly that of the insert.
    pub committed_us: Option<i64>,
    /// The event time, which the application chooses.
    pub(crate) event_us: Option<i64>,
}

/// What [`Scan::examine`] adds to a [`FoundRow`].
#[derive(Debug)]
pub struct Examined {
    /// See [`ScannedRow::key`].
    pub key: String,
    /// The relay will still send the event. A row that it has not passed can have been sent nevertheless, because an open
    /// transaction or a stuck event holds the position back, or because an update has given the row a later transaction id.
    pub(crate) is_outstanding: bool,
    /// The row may have had other values when the relay read it, and no mark shows whether it was sent.
    pub(crate) may_have_changed: bool,
    /// Refines the row's [`RowProof`].
    pub(crate) standing: Standing,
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
    /// Divides the selected rows into pages.
    pub async fn begin(
        admin: &'a Admin,
        target: &'a RelayTarget,
        selection: Selection<'_>,
    ) -> Result<Self, Error> {
        preflight::require_set_up(admin).await?;
        let commit_clock = selection::commit_clock(admin).await?;
        let required = selection.required(commit_clock.is_some());
        let outboxes = searchable_outboxes(admin, target, &target.mapping, &required).await?;
        let evidence = Evidence::read(admin, target, &outboxes).await?;
        let marks_sent_rows = has_marked_all_sent_rows(admin, target.slot()).await?;
        let (mut tables, mut pages) = (Vec::new(), Vec::new());
        for outbox in outboxes {
            let conditions = selection.conditions(&outbox, &target.mapping, commit_clock.as_deref());
            let key = key(admin, target, &outbox).await?;
            let is_keyless = key.is_none();
            let key = key.unwrap_or_else(|| vec!["o.ctid".to_owned(), "o.tableoid".to_owned()]);
            let table = Table { outbox, conditions, key, is_keyless };
            pages.extend(table.pages(admin, tables.len()).await?);
            tables.push(table);
        }
        Ok(Self {
            admin,
            target,
            tables,
            pages,
            evidence,
            marks_sent_rows,
            has_commit_times: commit_clock.is_some(),
        })
    }

    /// Whether an update can move a row out of this page.
    pub(crate) fn is_keyless(&self, page: &Page) -> bool {
        self.tables[page.table].is_keyless
    }

    /// Whether the commit time takes the place of the event time in a table that has none.
    pub fn has_commit_times(&self) -> bool {
        self.has_commit_times
    }

    /// Counts the rows that are left out only because they are later than [`Selection::default_until`].
    pub async fn count_recent(&self) -> Result<u64, Error> {
        let mut rows = 0;
        for table in &self.tables {
            if let Some(recent) = &table.conditions.recent {
                rows += table.count(self.admin, recent).await?;
            }
        }
        Ok(rows)
    }

    /// Each table with the condition that selects its rows, in the order of the tables' numbers.
    pub fn selections(&self) -> Vec<(&Outbox, &str)> {
        self.tables.iter().map(|table| (&table.outbox, &*table.conditions.selected)).collect()
    }

    /// The pages of all tables.
    pub fn pages(&self) -> &[Page] {
        &self.pages
    }

    /// A table that has no column for `outbox.id`.
    pub(crate) fn table_without_ids(&self) -> Option<&TableName> {
        self.find_table(|outbox| outbox.part(Role::Id).is_none())
    }

    /// A table that has no column for `outbox.occurred_at`.
    pub fn table_without_times(&self) -> Option<&TableName> {
        self.find_table(|outbox| outbox.time().is_none())
    }

    /// Whether any table has a column for `outbox.occurred_at`, so that [`Selection::default_until`] applies to it.
    pub fn has_event_times(&self) -> bool {
        self.find_table(|outbox| outbox.time().is_some()).is_some()
    }

    fn find_table(&self, matches: impl Fn(&Outbox) -> bool) -> Option<&TableName> {
        let mut outboxes = self.tables.iter().map(|table| &table.outbox);
        outboxes.find(|outbox| matches(outbox)).map(|outbox| &outbox.name)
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
        let nullable_us =
            |time: Option<String>| time.map_or("null::bigint".to_owned(), |time| unix_us(&time));
        let columns = format!(
            "{} as selectable_id, left(({})::text, 1024) as type_text, {} as due_us, {} as inserted_us, {} as committed_us, {} as now_us,
             {} as pruning_us, {} as sent_us",
            selectable_id(&table.outbox),
            table.outbox.part_value(Role::EventType),
            unix_us(&format!("case when {due} > {time} then {due} end")),
            table.outbox.inserted_us().as_deref().unwrap_or("null::bigint"),
            nullable_us(table.outbox.insert_commit_time()),
            unix_us("now()"),
            table.conditions.pruning_us,
            unix_us(&table.conditions.sent)
        );
        let keep = |row: OutboxRow, result: &Row| {
            let now_us = result.get("now_us");
            let age = Age {
                // A restore or an application can have put anything into the column.
                inserted_us: result
                    .get::<_, Option<i64>>("inserted_us")
                    .filter(|us| (0..=now_us).contains(us)),
                committed_us: result.get("committed_us"),
                event_us: row.time_us,
            };
            let scanned = ScannedRow {
                key: result.get("key_text"),
                id: result.get("selectable_id"),
                event_type: result.get("type_text"),
                time_us: result.get::<_, Option<i64>>("due_us").or(row.time_us),
                pruning_us: result.get("pruning_us"),
                sent_us: result.get("sent_us"),
                age,
            };
            keep(&row, scanned, now_us)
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
        let slot = self.target.slot();
        // A relay stores its position before it acknowledges it, so it starts again before any later transaction.
        let is_after_position = format!(
            "({} > (select {} from postrider.relay relay where relay.slot = {})) is true",
            full_xid("o.xmin"),
            full_xid("relay.xmin"),
            literal(slot)
        );
        let columns = format!(
            "{}, {} as is_older, {} as is_after_ranges, pg_stat_get_tuples_updated(o.tableoid) > 0 as has_updates,
             {is_after_position} as is_after_position, {} as may_differ",
            evidence.columns(&table.outbox),
            may_be_older(self.target, &table.outbox),
            is_after_skipped_ranges(slot),
            may_have_changed_after_reading(slot, &table.outbox)
        );
        let judge = |row: OutboxRow, result: &Row| {
            on_row(&row, result.get("now_us"));
            let row = evidence.judge(row, result);
            let is_unsent = self.marks_sent_rows && result.get::<_, Option<bool>>("is_marked") == Some(false);
            let examined = Examined {
                key: result.get("key_text"),
                is_outstanding: !evidence.is_active
                    && evidence.problem.is_none()
                    && result.get("is_after_position")
                    && (is_unsent || !result.get::<_, bool>("has_updates")),
                may_have_changed: result.get("may_differ") && !is_unsent,
                standing: self.standing(&row, result),
            };
            (row, examined)
        };
        let is_wanted = format!("{} = any ({})", table.key_text(), text_array(keys));
        let rows = table.read(self.admin, page, &columns, &is_wanted, judge).await?;
        let (mut rows, mut examined): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
        if evidence.is_active {
            let ids =
                Box::pin(outstanding::pass_others(self.admin, self.target, &mut rows, ask_relay)).await?;
            for (row, examined) in rows.iter().zip(&mut examined) {
                examined.is_outstanding = row.id.as_ref().is_some_and(|id| ids.contains(id));
            }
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
            condition = self.conditions.selected,
        );
        let rows = self.query(admin, &statement).await?;
        // A last page of one row has only one bound.
        let page = |bounds: &[Row]| {
            let (first, last) = (&bounds[0], &bounds[bounds.len() - 1]);
            let rows = last.get::<_, i64>("number").abs_diff(first.get("number")) + 1;
            Page { table: number, first: first.get("key"), last: last.get("key"), rows }
        };
        Ok(rows.chunks(2).map(page).collect())
    }

    async fn query(&self, admin: &Admin, statement: &str) -> Result<Vec<Row>, Error> {
        source::create_helper_functions(admin, WHAT, statement).await?;
        let rows = admin.query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, statement, &[]).await;
        rows.map_err(|error| with_select_grants(admin, error, std::slice::from_ref(&self.outbox)))
    }

    async fn count(&self, admin: &Admin, condition: &str) -> Result<u64, Error> {
        let statement = format!("select count(*) from {} o where {condition}", self.outbox.from());
        Ok(self.query(admin, &statement).await?[0].get::<_, i64>(0).cast_unsigned())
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
        let mut terms = vec![is_between(1), self.conditions.selected.clone(), is_wanted.to_owned()];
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

/// Returns the columns of a unique index that can serve as [`Table::key`].
async fn key(admin: &Admin, target: &RelayTarget, outbox: &Outbox) -> Result<Option<Vec<String>>, Error> {
    let column = |name: &String| {
        outbox.find_column(name).filter(|it| it.type_id < FIRST_USER_OID).map(Column::reference)
    };
    let key = TableKey::find_unique(admin, target, outbox).await?.filter(|key| key.lookup == Lookup::Index);
    Ok(key.and_then(|key| key.columns.key.iter().map(column).collect()))
}

/// An SQL expression for [`ScannedRow::id`]. For some types, it differs from the text that the relay receives.
pub fn selectable_id(outbox: &Outbox) -> String {
    format!("({})::text", outbox.part_value(Role::Id))
}
