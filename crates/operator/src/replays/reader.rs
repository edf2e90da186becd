//! Reads the rows of a plan in order, a bounded amount at a time.

use std::ops::Range;

use postrider_lookup::events::OutboxRow;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::{Admin, Error};
use tokio_postgres::Row;

use super::plan::{ReplayPlan, RowLocation, select_at};

/// The most that one call reads, unless a single row is larger.
const READ_BYTES: usize = 4 << 20;

/// A row of a plan that still exists.
pub(crate) struct PlannedRow<T> {
    /// Its place in the plan.
    pub(crate) index: usize,
    /// The OID of its table.
    pub(crate) table: u32,
    pub(crate) row: OutboxRow,
    /// The caller's own columns.
    pub(crate) extra: T,
}

/// A position in a plan.
pub(crate) struct PlanReader {
    pages: Range<usize>,
    /// The unread rows of the current page, and their sizes.
    page: Vec<RowLocation>,
    sizes: Vec<usize>,
}

impl PlanReader {
    pub(crate) fn new(plan: &ReplayPlan) -> Self {
        Self { pages: 0..plan.pages(), page: Vec::new(), sizes: Vec::new() }
    }

    /// Returns the next rows, or `None` at the end. `more` gives a further select list for the row `o`, which `extra` reads.
    pub(crate) async fn next<T>(
        &mut self,
        admin: &Admin,
        plan: &ReplayPlan,
        more: impl Fn(&Outbox) -> String,
        extra: fn(&Row) -> T,
    ) -> Result<Option<Vec<PlannedRow<T>>>, Error> {
        while self.page.is_empty() {
            let Some(number) = self.pages.next() else { return Ok(None) };
            self.page = plan.page(number).await?;
            self.sizes = plan.sizes(admin, &self.page).await?;
        }
        let mut bytes = 0;
        let fits = |size: &&usize| {
            bytes += **size;
            bytes <= READ_BYTES
        };
        let count = self.sizes.iter().take_while(fits).count().max(1);
        self.sizes.drain(..count);
        let locations: Vec<_> = self.page.drain(..count).collect();
        let mut rows = Vec::new();
        for outbox in &plan.outboxes {
            let list = format!("{} as cells, {}", outbox.bounded_bytes(admin.encoding()), more(outbox));
            let keep = |at: usize, found: &Row| {
                let RowLocation { index, table, id, .. } = locations[at].clone();
                let row = OutboxRow { id, ..OutboxRow::of_cells(outbox, &found.get::<_, Vec<_>>("cells")) };
                rows.push(PlannedRow { index, table, row, extra: extra(found) });
            };
            select_at(admin, "read the events", outbox, &list, &locations, keep).await?;
        }
        rows.sort_by_key(|row| row.index);
        Ok(Some(rows))
    }
}
