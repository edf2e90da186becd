//! Decides which tables a backfill reads and which of their rows it copies.

use std::collections::{BTreeMap, BTreeSet};

use postrider_relay::Columns;

use super::delivered_before::DeliveredBefore;
use super::outbox_table::Outbox;
use super::published_column::PublishedColumn;
use super::records::Records;
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight;
use crate::preflight::coverage::full_xid;
use crate::preflight::coverage::gap::Gap;
use crate::source::backfill::outbox_table;
use crate::sql::quote::{comma_list, literal};
use crate::sql::target::RelayTarget;

/// Selects the rows to backfill. The rows of the slot's open gaps are included, but never a row whose event is in the slot's
/// quarantine table, whatever its state there.
#[derive(Clone, Debug)]
pub struct Backfill {
    /// The outbox column mapping, which determines the order of the rows.
    pub columns: Columns,
    /// Skips rows that are known to be delivered. `None` selects every row.
    pub delivered: Option<DeliveredBefore>,
}

/// A [`Backfill`] resolved against the database.
pub(crate) struct Selection {
    pub(super) outboxes: Vec<Outbox>,
    /// Whether the schema has `sql/coverage.sql`.
    pub(super) has_coverage: bool,
    /// `None` selects only the gaps.
    delivered: Option<DeliveredBefore>,
    gaps: Vec<Gap>,
    checkpoint: u64,
    checkpoint_at: Option<String>,
    /// With `outbox.published_at`, the condition for unmarked rows, by table OID.
    unmarked: BTreeMap<u32, String>,
    records: Option<Records>,
}

impl Selection {
    /// An SQL condition that holds if the row `o` is selected.
    pub(super) fn condition(&self, outbox: &Outbox) -> String {
        let time = outbox.time();
        let gaps = self.gaps.iter().map(|gap| gap.condition(time.as_deref(), self.checkpoint));
        let terms = self.delivered.iter().map(|delivered| delivered.is_missing(outbox)).chain(gaps);
        let selected = terms.reduce(|all, term| all + " or " + &term).unwrap_or_else(|| "false".to_owned());
        let records = self.records.as_ref().and_then(|records| records.of_row(outbox));
        let mut terms = vec![format!("({selected})")];
        terms.extend(self.unmarked.get(&outbox.oid).cloned());
        terms.extend(records.map(|records| format!("not exists (select {records})")));
        terms.join(" and ")
    }

    /// An SQL condition that holds if the selected row `o` was probably not inserted during a gap: a table rewrite or an
    /// update gave it its transaction id, or the relay has streamed it since. This is a guess, so it never excludes a row.
    pub(super) fn probably_delivered(&self, outbox: &Outbox) -> String {
        let (xid, table) = (full_xid("o.xmin"), outbox.oid);
        let time = outbox.time().unwrap_or_else(|| "null::timestamptz".to_owned());
        let times = self.gaps.iter().filter_map(|gap| gap.at.as_deref()).chain(self.checkpoint_at.as_deref());
        let start =
            format!("least({})::timestamptz", comma_list(times.map(timestamp).chain(["null".to_owned()])));
        // The hour allows for long transactions.
        let mut terms = vec![format!(
            "({time} < {start} - interval '1 hour' and pg_stat_get_tuples_updated(o.tableoid) > 0)"
        )];
        if self.has_coverage {
            terms.push(format!(
                "(({time} >= {start}) is not true and (o.tableoid, {xid}) in (
                   select t.oid, h.stored from (select {table}::oid union select relid from pg_partition_tree({table}::oid)) t,
                     postrider.table_history(t.oid) h where h.stored > h.created))"
            ));
        }
        if let (None, Some(end)) =
            (&self.delivered, self.gaps.iter().map(|gap| gap.to.unwrap_or(u64::MAX)).max())
        {
            terms.push(format!("({xid} >= {end} and {xid} < {})", self.checkpoint));
        }
        terms.join(" or ")
    }
}

fn timestamp(text: &str) -> String {
    format!("{}::timestamptz", literal(text))
}

pub(crate) async fn select_rows(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
) -> Result<Selection, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    let mut outboxes = outbox_table::outboxes(admin, target, &backfill.columns).await?;
    let mut delivered = Some(backfill.delivered.clone().unwrap_or(DeliveredBefore::None));
    let mut gaps = Vec::new();
    if let Some(coverage) = &inspection.coverage {
        gaps.clone_from(&coverage.gaps);
        // The individual gaps are more precise than the range that spans them.
        delivered.take_if(|delivered| matches!(delivered, DeliveredBefore::Gap(..)));
        // Rows of a gap may be in a table that has since been replaced or detached.
        let outside = gaps.iter().filter(|gap| gap.relation.is_some_and(|oid| !coverage.contains(oid)));
        let mut seen = BTreeSet::new();
        for gap in outside.filter(|gap| seen.insert(gap.relation)).collect::<Vec<_>>() {
            let Some(Ok(name)) = gap.name.as_deref().map(str::parse) else { continue };
            let configured = target.tables().iter().find(|table| Some(table.to_string()) == gap.table);
            let configured = configured.unwrap_or(&target.tables()[0]);
            let found = outbox_table::outbox(admin, &name, &backfill.columns).await?;
            outboxes.extend(found.map(|outbox| outbox.sent_as(configured)));
        }
    }
    let checkpoint_at = inspection.record.as_ref().and_then(|record| record.confirmed_at.clone());
    let checkpoint = inspection.record.and_then(|record| record.confirmed_xid?.parse().ok()).unwrap_or(0);
    let mut unmarked = BTreeMap::new();
    if let Some(setting) = target.published_at() {
        for outbox in &outboxes {
            unmarked.insert(outbox.oid, PublishedColumn::find(outbox, setting)?.is_unmarked);
        }
    }
    let has_coverage = inspection.has_coverage;
    let records = Records::of(admin, target).await?;
    Ok(Selection { outboxes, has_coverage, delivered, gaps, checkpoint, checkpoint_at, unmarked, records })
}
