//! Records which outbox rows a relay has passed without reading them, and recognizes those rows later.

use postrider_relay::Role;

use super::history::History;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::outbox_table::Outbox;
use crate::preflight::coverage::full_xid;
use crate::preflight::coverage::gap::Gap;
use crate::preflight::schema_level::SchemaLevel;
use crate::sql::quote::literal;

const RECORD: &str = "record the skipped rows";

/// A condition that holds if nobody has given up the range `s` of the relay `r`.
const IS_UNDECIDED: &str = r#"coalesce(not s.given_up,
    s.relation is null and s.from = 0 and (r.skipped @> '[{"given_up": true}]') is not true)"#;

/// Rows that the relay does not send. They are recorded so that `find` does not report them as delivered.
///
/// A range is recorded by transaction ids. An update or a table rewrite gives a row a later id, so a row beyond the range
/// is judged by its event time, or else by the table's statistics.
#[derive(Clone, Copy, Debug)]
pub enum Skipped<'a> {
    /// All rows that exist now, which an operator has given up.
    Existing,
    /// All rows that exist now. Nobody has decided about them, so they must not be marked as published.
    Undecided,
    /// Like [`Self::Undecided`], but a row with a later transaction id and no event time counts as new.
    Unrecorded,
    /// The rows that exist now and are updated later. A backfill has left some rows out, which an update can make unsent again.
    UpdatedLater,
    /// The rows that were written since the relay's last checkpoint.
    SinceCheckpoint,
    /// The rows of a dismissed gap.
    Gap(&'a Gap),
}

impl Skipped<'_> {
    /// Stores the range in the relay's record, if the schema has a column for it.
    pub async fn record(self, admin: &Admin, slot: &str) -> Result<(), Error> {
        if SchemaLevel::read(admin).await? < SchemaLevel::SCHEDULING {
            return Ok(());
        }
        let (numbers, at) = match self {
            Self::Existing | Self::Undecided | Self::Unrecorded => ([None, Some(0), None], None),
            // No transaction is below the end of this range, so only the event time selects its rows.
            Self::UpdatedLater => ([None, None, Some(0)], None),
            Self::SinceCheckpoint => ([None; 3], None),
            Self::Gap(gap) => ([gap.relation.map(u64::from), Some(gap.from), gap.to], gap.at.as_deref()),
        };
        let given_up = match (self, numbers) {
            (Self::Undecided | Self::UpdatedLater, _) => Some("false"),
            (Self::Existing | Self::Gap(_), [None, Some(0), _]) => Some("true"),
            _ => None,
        };
        let [relation, from, to] = numbers.map(|number| number.map(|number| number.to_string()));
        let parameters = [Some(slot), relation.as_deref(), from.as_deref(), to.as_deref(), at, given_up];
        let statement = include_str!("skipped/record.sql");
        admin.query_nullable(RECORD, Operation::Relay, statement, &parameters).await.map(drop)
    }
}

/// An SQL condition that holds if the row `o` may be older than the relay, and was neither sent by a backfill nor given up.
/// Returns `None` if there can be no such row.
///
/// Without an event time, an updated row cannot be told from a new one. Every such row counts as older, unless an earlier
/// release has recorded the range. That range may have been given up, and its relay must continue to mark new rows.
pub(super) async fn undecided_rows(
    admin: &Admin,
    slot: &str,
    outbox: &Outbox,
) -> Result<Option<String>, Error> {
    let Some(history) = History::read(admin, slot).await?.filter(History::has_undecided_rows) else {
        return Ok(None);
    };
    // No range says which rows have lost their receipts. A table with an id column can do without the inference.
    if history.has_dropped_receipts && outbox.mapped_column(Role::Id).is_some() {
        return Ok(Some("true".to_owned()));
    }
    // A time without a zone may be a local time, which is up to 14 hours ahead of UTC.
    let time = format!(
        "({} - case when s.given_up is not null and pg_typeof({}) = 'timestamp'::regtype
           then interval '14 hours' else interval '0' end)",
        event_time(outbox),
        outbox.time().as_deref().unwrap_or("null")
    );
    Ok(Some(in_skipped_range(slot, IS_UNDECIDED, &time, "s.given_up is not null")))
}

/// Whether the relay has left out rows that no range describes.
pub(crate) async fn has_dropped_receipts(admin: &Admin, slot: &str) -> Result<bool, Error> {
    Ok(History::read(admin, slot).await?.is_some_and(|history| history.has_dropped_receipts))
}

/// An SQL condition that holds if the relay may have skipped the row `o`.
pub(crate) fn may_be_skipped(slot: &str, outbox: &Outbox) -> String {
    in_skipped_range(slot, "true", &event_time(outbox), &may_have_changed(slot, outbox))
}

/// An SQL condition that holds if the row `o` may owe its mark to a range that an operator has given up.
pub(crate) fn may_be_given_up(slot: &str, outbox: &Outbox) -> String {
    in_skipped_range(slot, &format!("not {IS_UNDECIDED}"), &event_time(outbox), "true")
}

/// An SQL condition that holds if the row `o` may be in a range `s` that satisfies `selected`. A row with a later
/// transaction id is judged by the expression `time`, or by the condition `without_time` if that is null.
///
/// A restore gives the rows new transaction ids, which has these consequences:
///
/// - A range that was recorded while all tables were empty never matches, even if the new ids fall within it.
/// - If the range was recorded in another cluster, its transaction ids and table OID are ignored. It then matches every
///   restored row, and every row whose event time is at or before the end of the range.
/// - A range from release 0.3 does not name its cluster, so the lower bound of a range is never applied to a restored row.
fn in_skipped_range(slot: &str, selected: &str, time: &str, without_time: &str) -> String {
    let (xid, is_restored) = (full_xid("o.xmin"), may_be_restored());
    let is_foreign = "s.cluster <> (select system_identifier::text from pg_control_system())";
    let is_in_table = "coalesce(s.relation, o.tableoid) = o.tableoid";
    let is_after_start = format!("{is_foreign} or {is_in_table} and ({xid} >= s.from or {is_restored})");
    let is_before_end = format!("case when {is_foreign} then {is_restored} else {xid} < s.to end");
    let end_time = "coalesce(s.at, case when s.from = 0 then r.created_at end)";
    let may_be_updated_since = format!("coalesce({time} <= {end_time}, {without_time})");
    format!(
        "exists (select from postrider.relay r, lateral ({}) s
           where r.slot = {} and s.empty is not true and {selected}
             and ({is_after_start}) and ({is_before_end} or {may_be_updated_since}))",
        ranges(),
        literal(slot),
    )
}

/// A query for the skipped ranges of the relay `r`.
///
/// Release 0.1 did not record them. A row that is older than the schema therefore counts as skipped, unless a backfill has sent
/// it or a recorded range covers it. The age of the schema is read from the catalog row of the column `ctid`, which is written
/// only when its table is created.
fn ranges() -> String {
    format!(
        r#"select * from jsonb_to_recordset(r.skipped) s
             (relation oid, "from" bigint, "to" bigint, at timestamptz, empty boolean, cluster text, given_up boolean)
           union all
           select null, 0, {}, null, r.skipped @> '[{{"relation": null, "from": 0}}]', null, null from pg_attribute a
           where r.existing_rows is null and a.attrelid = r.tableoid and a.attnum = -1"#,
        full_xid("a.xmin")
    )
}

/// An SQL condition that holds if the row `o` may have been updated or rewritten. It relies on the statistics, which show an
/// update only after some seconds, and none from before a crash, a promotion or the restore of a dump. A restored row
/// therefore also counts as changed.
pub(crate) fn may_have_changed(slot: &str, outbox: &Outbox) -> String {
    format!(
        "(pg_stat_get_tuples_updated(o.tableoid) > 0 or not current_setting('track_counts')::boolean
          or exists (select from postrider.table_history(o.tableoid) h where h.stored > h.created and h.stored >= {xid})
          or {}
          or greatest(pg_last_xact_replay_timestamp(), (select stats_reset from pg_stat_archiver))
            > coalesce({}, (select created_at from postrider.relay where slot = {}))) is true",
        may_be_restored(),
        event_time(outbox),
        literal(slot),
        xid = full_xid("o.xmin"),
    )
}

/// An SQL condition that holds if the row `o` is older than all indexes of its table. The restore of a dump loads the rows
/// before it creates the indexes.
fn may_be_restored() -> String {
    let (index, row) = (full_xid("x.xmin"), full_xid("o.xmin"));
    format!("(select min({index}) from pg_index x where x.indrelid = o.tableoid) >= {row}")
}

fn event_time(outbox: &Outbox) -> String {
    format!("({})::timestamptz", outbox.time().as_deref().unwrap_or("null"))
}
