//! The rows that a replay selects, in sending order.
//!
//! They are sorted once and kept in a cursor, so this process has only one page of them in memory. The cursor outlives its
//! transaction, and therefore holds neither a snapshot nor a lock.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use postrider_relay::RowFilter;
use tokio::sync::Mutex;
use tokio_postgres::Row;

use super::location::{RowLocation, from_locations, query_locations};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::operator::quarantine_view::SCAN_TIMEOUT;
use crate::operator::replay::with_select_grants;
use crate::preflight::schema_level::SchemaLevel;
use crate::source;
use crate::source::backfill::order;
use crate::source::backfill::outbox_table::Outbox;
use crate::source::backfill::records::Records;
use crate::sql::state::IS_DECISION;
use crate::sql::state::RowState::{Cancelled, Discarded};
use crate::sql::target::RelayTarget;

const WHAT: &str = "look for the events";

/// The number of rows that are fetched at once, and the most that one transaction submits.
const PAGE_ROWS: usize = 500;

/// The locations of the rows that a [`Replay`](super::Replay) selects, in sending order. It keeps a connection open.
#[derive(Clone, Default)]
pub struct ReplayPlan {
    pub(super) outboxes: Vec<Outbox>,
    pub(super) schema: SchemaLevel,
    /// The connection that has the cursor. Each use sets the cursor's position first, so a panic cannot leave it invalid.
    cursor: Option<Arc<AssertUnwindSafe<Mutex<Admin>>>>,
    /// For each row of the cursor, whether it is left out.
    is_removed: Vec<bool>,
    len: usize,
    is_order_approximate: bool,
}

impl ReplayPlan {
    /// Selects the rows `o` of `outboxes` that meet an SQL condition.
    pub(super) async fn read(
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
        let (schema, holder) = (SchemaLevel::read(admin).await?, admin.second_connection().await?);
        let client = &holder.0.client;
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
        let first = holder.query(WHAT, Operation::Operate, "fetch from replay_plan", &[]).await?.pop();
        let len =
            first.as_ref().map_or(0, |row| usize::try_from(row.get::<_, i64>("rows")).unwrap_or_default());
        Ok(Self {
            outboxes,
            schema,
            cursor: Some(Arc::new(AssertUnwindSafe(Mutex::new(holder)))),
            is_removed: vec![false; len],
            len,
            is_order_approximate: first.is_some_and(|row| row.get("approximate")),
        })
    }

    /// The number of selected events.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the table lacks the evidence to send some aggregate's events in commit order.
    pub fn is_order_approximate(&self) -> bool {
        self.is_order_approximate
    }

    /// Whether no event was selected.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of pages. A page can be empty.
    #[doc(hidden)]
    pub fn pages(&self) -> usize {
        self.is_removed.len().div_ceil(PAGE_ROWS)
    }

    /// Returns the rows of one page.
    #[doc(hidden)]
    pub async fn page(&self, number: usize) -> Result<Vec<RowLocation>, Error> {
        let Some(cursor) = &self.cursor else { return Ok(Vec::new()) };
        let (holder, first) = (cursor.lock().await, number * PAGE_ROWS);
        holder.batch(WHAT, Operation::Operate, &format!("move absolute {first} in replay_plan")).await?;
        let rows = holder
            .query(WHAT, Operation::Operate, &format!("fetch {PAGE_ROWS} from replay_plan"), &[])
            .await?;
        let rows = (first..).zip(&rows).filter(|(index, _)| !self.is_removed[*index]);
        Ok(rows.map(|(index, row)| RowLocation::read(index, row)).collect())
    }

    /// Returns the size of each of these rows, as text. A deleted row has size 0.
    #[doc(hidden)]
    pub async fn sizes(&self, admin: &Admin, rows: &[RowLocation]) -> Result<Vec<usize>, Error> {
        let mut sizes = vec![0; rows.len()];
        for outbox in &self.outboxes {
            let size = "octet_length(row(o.*)::text)::oid as size";
            for (at, row) in select(admin, "measure the events", outbox, size, rows).await? {
                sizes[at] = row.get::<_, u32>("size") as usize;
            }
        }
        Ok(sizes)
    }

    /// Removes the rows that `filter` rejects, and returns their number. `on_progress` receives the number of rows examined.
    #[doc(hidden)]
    pub async fn apply_filter(
        &mut self,
        admin: &Admin,
        filter: &RowFilter,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<usize, Error> {
        let read = |outbox: &Outbox| {
            let mut filtered = outbox.clone();
            filtered.columns.retain(|column| filter.reads(&column.name));
            Some(format!("{} as cells", filtered.bytes(admin.0.encoding)))
        };
        let is_rejected = |outbox: &Outbox, row: &Row| {
            let columns = outbox.columns.iter().filter(|column| filter.reads(&column.name));
            let columns: Vec<_> = columns.map(|column| (&*column.name, column.type_id)).collect();
            !filter.matches(&columns, &row.get::<_, Vec<_>>("cells"))
        };
        self.remove_if(admin, "apply outbox.only", read, is_rejected, on_progress).await
    }

    /// Removes the events that an operator has cancelled. Returns their number, and the number of discarded events, which
    /// stay in the plan.
    #[doc(hidden)]
    pub async fn apply_decisions(
        &mut self,
        admin: &Admin,
        target: &RelayTarget,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(usize, usize), Error> {
        let Some(records) = Records::of(admin, target).await? else { return Ok((0, 0)) };
        // Events that the application has cancelled are not excluded here, because each copy is checked before it is
        // sent. The relay may not have marked their rows yet, so excluding them would make the counts depend on its progress.
        let read = |outbox: &Outbox| {
            Some(format!(
                "(select every(q.state = {Cancelled}) {} and {IS_DECISION}
                    and (q.state = {Discarded} or q.changed_by is not null)) as is_cancelled",
                records.of_row(outbox)?
            ))
        };
        let mut discarded = 0;
        let is_cancelled = |_: &Outbox, row: &Row| {
            let is_cancelled: Option<bool> = row.get("is_cancelled");
            discarded += usize::from(is_cancelled == Some(false));
            is_cancelled == Some(true)
        };
        let cancelled =
            self.remove_if(admin, "look for discarded events", read, is_cancelled, on_progress).await?;
        Ok((cancelled, discarded))
    }

    /// Reads a select list for each row, removes the rows for which `is_unwanted` holds, and returns their number.
    async fn remove_if(
        &mut self,
        admin: &Admin,
        what: &str,
        columns: impl Fn(&Outbox) -> Option<String>,
        mut is_unwanted: impl FnMut(&Outbox, &Row) -> bool,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<usize, Error> {
        let (before, mut examined) = (self.len, 0);
        for number in 0..self.pages() {
            let rows = self.page(number).await?;
            for outbox in &self.outboxes {
                let Some(columns) = columns(outbox) else { continue };
                for (at, row) in select(admin, what, outbox, &columns, &rows).await? {
                    if is_unwanted(outbox, &row) {
                        self.is_removed[rows[at].index] = true;
                        self.len -= 1;
                    }
                }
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

/// Reads `columns` for those of `rows` that are in this table. Each result comes with its index in `rows`.
async fn select(
    admin: &Admin,
    what: &str,
    outbox: &Outbox,
    columns: &str,
    rows: &[RowLocation],
) -> Result<Vec<(usize, Row)>, Error> {
    if !rows.iter().any(|row| row.table == outbox.oid) {
        return Ok(Vec::new());
    }
    let statement = format!("select e.at::oid as at, {columns} {}", from_locations(outbox));
    let found = query_locations(admin, what, &statement, rows).await?;
    Ok(found.into_iter().map(|row| (row.get::<_, u32>("at") as usize - 1, row)).collect())
}
