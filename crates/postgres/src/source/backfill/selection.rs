//! Decides which tables a backfill reads and which of their rows it copies. It leaves out the rows that a lost slot is
//! known to have delivered ([`DeliveredBefore`]), and those that are marked as sent ([`Mark`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postrider_relay::Columns;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::marking::row::key::{TableKey, has_receipts};
use crate::marking::row::mark::Mark;
use crate::outbox_table::{self, Outbox};
use crate::preflight;
use crate::preflight::coverage::deleted_rows::note_repair;
use crate::preflight::coverage::full_xid;
use crate::preflight::coverage::gap::{Gap, GapCause};
use crate::preflight::inspect::Inspection;
use crate::source::backfill::records::Records;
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
    /// `None` selects only the gaps.
    delivered: Option<DeliveredBefore>,
    gaps: Vec<Gap>,
    /// The OIDs of the tables that are read only because a gap names them.
    outside: BTreeSet<u32>,
    checkpoint: u64,
    checkpoint_at: Option<String>,
    /// See [`given_up_before`].
    given_up_before: BTreeMap<String, String>,
    /// With `outbox.published_at`, the condition for rows without a mark or a receipt, by table OID.
    unmarked: BTreeMap<u32, String>,
    records: Option<Records>,
    /// See [`note_repair`].
    pub(super) note_repair: Option<String>,
}

impl Selection {
    /// The name under which a table with a gap was configured, if the target does not have that name.
    pub(super) fn unlisted_name(&self, outbox: &Outbox, target: &RelayTarget) -> Option<&str> {
        let name = self.gaps.iter().find(|gap| gap.relation == Some(outbox.oid))?.table.as_deref()?;
        let is_listed = target.tables().iter().any(|table| table.to_string() == name);
        (self.outside.contains(&outbox.oid) && !is_listed).then_some(name)
    }

    /// An SQL condition that holds if the row `o` is selected.
    pub(super) fn condition(&self, outbox: &Outbox) -> String {
        let time = outbox.time();
        let unless_given_up = |term: String| match self.given_up_before.get(&outbox.name.to_string()) {
            Some(at) => format!("({term} and ({} < {}) is not true)", outbox.written_time(), timestamp(at)),
            None => term,
        };
        let gaps = self.gaps.iter().map(|gap| {
            let term = gap.condition(time.as_deref(), self.checkpoint);
            // The other gaps bring rows along, which can be older than the decision. A restore within one cluster replaces
            // the table.
            if matches!(
                gap.cause,
                GapCause::SlotReplaced
                    | GapCause::PublicationChanged
                    | GapCause::TableReplaced
                    | GapCause::TriggerChanged
                    | GapCause::NotLogged
            ) {
                unless_given_up(term)
            } else {
                term
            }
        });
        let terms =
            self.delivered.iter().map(|delivered| unless_given_up(delivered.is_missing(outbox))).chain(gaps);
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
        terms.push(format!(
                "(({time} >= {start}) is not true and (o.tableoid, {xid}) in (
                   select t.oid, h.stored from (select {table}::oid union select relid from pg_partition_tree({table}::oid)) t,
                     postrider.table_history(t.oid) h where h.stored > h.created))"
            ));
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

/// For each table of a restored database, the time before which a recovery leaves its rows out, because they were delivered or
/// given up. A restore replaces the transaction ids by which `init --existing skip` and `recover --dismiss` have recorded them.
pub async fn given_up_before(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<BTreeMap<String, String>, Error> {
    let is_restored = inspection.record.is_some()
        && (!inspection.has_same_xids()
            || inspection.coverage.as_ref().is_some_and(|coverage| coverage.has_restored_gaps)
            || preflight::is_restored(admin, target.slot()).await?);
    let mut times = BTreeMap::new();
    if !is_restored {
        return Ok(times);
    }
    let (statement, is_only_table) =
        (include_str!("given_up_before.sql"), (target.tables().len() == 1).to_string());
    for table in target.tables() {
        let table = table.to_string();
        let parameters = [target.slot(), &table, &is_only_table];
        let rows =
            admin.query("look for rows that were given up", Operation::Relay, statement, &parameters).await?;
        times.extend(rows[0].get::<_, Option<String>>("at").map(|at| (table, at)));
    }
    Ok(times)
}

/// Resolves `backfill` against the tables and the recorded gaps.
pub(crate) async fn select_rows(
    admin: &Admin,
    target: &RelayTarget,
    backfill: &Backfill,
) -> Result<Selection, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    let mut outboxes = outbox_table::outboxes(admin, target, &backfill.columns).await?;
    let mut delivered = Some(backfill.delivered.clone().unwrap_or(DeliveredBefore::None));
    let (mut gaps, mut outside) = (Vec::new(), BTreeSet::new());
    if let Some(coverage) = &inspection.coverage {
        gaps.clone_from(&coverage.gaps);
        // The individual gaps are more precise than the range that spans them.
        delivered.take_if(|delivered| matches!(delivered, DeliveredBefore::Gap(..)));
        // Rows of a gap may be in a table that has since been replaced or detached.
        for gap in &gaps {
            if !gap.relation.is_some_and(|oid| !coverage.contains(oid) && outside.insert(oid)) {
                continue;
            }
            let Some(Ok(name)) = gap.name.as_deref().map(str::parse) else { continue };
            let configured = target.tables().iter().find(|table| Some(table.to_string()) == gap.table);
            let configured = configured.unwrap_or(&target.tables()[0]);
            let found = outbox_table::outbox(admin, &name, &backfill.columns).await?;
            outboxes.extend(found.map(|outbox| outbox.sent_as(configured)));
        }
    }
    let note_repair = note_repair(&inspection, target, false);
    let given_up_before = match backfill.delivered {
        Some(_) => given_up_before(admin, target, &inspection).await?,
        None => BTreeMap::new(),
    };
    let is_recorded = inspection.record.is_some();
    let checkpoint_at = inspection.record.as_ref().and_then(|record| record.confirmed_at.clone());
    let checkpoint = inspection.record.and_then(|record| record.confirmed_xid?.parse().ok()).unwrap_or(0);
    let mut unmarked = BTreeMap::new();
    if let Some(marking) = &target.marking {
        for outbox in &outboxes {
            let mut condition = match Mark::find(outbox, marking) {
                Ok(mark) => mark.is_unmarked,
                // A table that has left the outbox need not have the column. None of its rows is marked then.
                Err(_) if outside.contains(&outbox.oid) => continue,
                Err(problem) => return Err(problem.into()),
            };
            // The receipts of a relay that was removed do not count for a new one.
            if is_recorded
                && has_receipts(admin, "select").await?
                && let Some(key) = TableKey::find_unique(admin, target, outbox).await?
            {
                condition = format!("{condition} and not {}", key.has_receipt(target.slot()));
            }
            unmarked.insert(outbox.oid, condition);
        }
    }
    let records = Records::of(admin, target).await?;
    Ok(Selection {
        outboxes,
        delivered,
        gaps,
        outside,
        checkpoint,
        checkpoint_at,
        given_up_before,
        unmarked,
        records,
        note_repair,
    })
}

/// The evidence that a lost slot delivered a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveredBefore {
    /// Rows written by transactions below this id were delivered.
    Transaction(String),
    /// Rows whose timestamp is more than `margin` before `at` were delivered.
    Time {
        /// The time of the last checkpoint.
        at: String,
        /// The longest time that a transaction is assumed to take.
        margin: Duration,
    },
    /// No row is known to be delivered.
    None,
    /// Only rows written by transactions in this half-open range may be undelivered.
    Gap(String, String),
}

impl DeliveredBefore {
    /// Derives the evidence from the slot's row in `postrider.relay`.
    ///
    /// Where transaction ids prove nothing, `margin` is the caller's promise about event times. With
    /// [`Duration::MAX`], they are not trusted at all.
    pub fn of(inspection: &Inspection, margin: Duration) -> DeliveredBefore {
        let Some(record) = &inspection.record else { return DeliveredBefore::None };
        let at = record.confirmed_at.clone().filter(|_| margin != Duration::MAX);
        // A dump can be restored into an older copy of its own cluster, which has yet to assign these ids.
        let is_past = |xid: &str| {
            let number = |xid: &str| xid.parse::<u64>().ok();
            inspection.checkpoint.as_ref().is_none_or(|now| number(xid) <= number(&now.xid))
        };
        match (&record.confirmed_xid, at) {
            (Some(xid), _) if inspection.has_same_xids() && is_past(xid) => {
                DeliveredBefore::Transaction(xid.clone())
            }
            // Transaction ids mean nothing after a dump is restored into another cluster.
            (_, Some(at)) => DeliveredBefore::Time { at, margin },
            _ => DeliveredBefore::None,
        }
    }

    /// The transaction id below which everything is delivered, if known.
    pub(crate) fn transaction(&self) -> Option<&str> {
        match self {
            DeliveredBefore::Transaction(xid) => Some(xid),
            DeliveredBefore::Time { .. } | DeliveredBefore::None | DeliveredBefore::Gap(..) => None,
        }
    }

    /// An SQL condition that holds if the row `o` may be undelivered.
    fn is_missing(&self, outbox: &Outbox) -> String {
        match self {
            DeliveredBefore::Transaction(xid) => since(xid),
            DeliveredBefore::Gap(from, to) => format!("({} and not {})", since(from), since(to)),
            DeliveredBefore::Time { at, margin } => match outbox.time() {
                Some(time) => format!(
                    "({time} is null or {time} >= {}::timestamptz - interval '{} seconds')",
                    literal(at),
                    margin.as_secs()
                ),
                None => "true".to_owned(),
            },
            DeliveredBefore::None => "true".to_owned(),
        }
    }
}

/// An SQL condition that holds if `xid` or a later transaction wrote the row `o`.
fn since(xid: &str) -> String {
    format!("({} >= {}::numeric)", full_xid("o.xmin"), literal(xid))
}
