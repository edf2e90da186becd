//! Builds the SQL conditions that compare an outbox row with a relay's skipped ranges.
//!
//! The caller's query must name the outbox row `o`, as for the expressions of [`Outbox`]. Every other alias is either declared
//! in the function that uses it, or passed as an argument.

use postrider_relay::Role;

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::marking::history::History;
use crate::outbox_table::Outbox;
use crate::preflight::coverage::full_xid;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// The ranges that a condition considers.
#[derive(Clone, Copy)]
enum Ranges {
    All,
    /// The ranges that have no beginning, because they hold the rows that were there before the relay.
    Initial,
    GivenUp,
    Undecided,
}

/// An SQL condition that holds if the row `o` may be older than the relay, and was neither sent by a backfill nor given up.
/// Returns `None` if there can be no such row.
///
/// Without an event time, an updated row cannot be told from a new one. Every such row counts as older, unless an earlier
/// release has recorded the range. That range may have been given up, and its relay must continue to mark new rows.
pub(in crate::marking) async fn undecided_rows(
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
    Ok(Some(may_be_in(Ranges::Undecided, slot, outbox)))
}

/// An SQL condition that holds if the row `o` may have existed when a range ended about which nobody has decided. Unlike
/// [`undecided_rows`], it reads the ranges only once, and judges the row's age by the best evidence.
pub(crate) fn may_be_undecided(slot: &str, outbox: &Outbox) -> String {
    let latest = |bound: &str| {
        format!(
            "(select max({bound}) from postrider.relay relay, lateral ({}) span
              where relay.slot = {} and span.empty is not true and {})",
            ranges_of("relay"),
            literal(slot),
            Ranges::Undecided.includes("relay", "span")
        )
    };
    let end_xid = latest(
        "case when (span.cluster <> (select system_identifier::text from pg_control_system())) is not true then span.to end",
    );
    let end_time = latest("coalesce(span.at, relay.created_at)");
    format!(
        "({end_time} is not null and ({} < {end_xid} or coalesce({} <= {end_time}, {})))",
        full_xid("o.xmin"),
        outbox.recorded_time(),
        may_have_changed(slot, outbox)
    )
}

/// An SQL condition that holds if the relay may have skipped the row `o`.
pub fn may_be_skipped(slot: &str, outbox: &Outbox) -> String {
    may_be_in(Ranges::All, slot, outbox)
}

/// An SQL condition that holds if the row `o` may have existed before the relay began to read its table, and no backfill
/// has sent it.
///
/// No range lists the rows that a backfill has left out because they were marked already. A relay that marks rows updates
/// each one that it sends, so the others are still older than the schema.
pub fn may_be_older(target: &RelayTarget, outbox: &Outbox) -> String {
    let is_in_range = may_be_in(Ranges::Initial, target.slot(), outbox);
    if target.marking.is_none() {
        return is_in_range;
    }
    format!(
        "({is_in_range} or {} < (select created from postrider.table_history('postrider.relay'::regclass)))",
        full_xid("o.xmin")
    )
}

/// An SQL condition that holds if the row `o` was last written after every skipped range had ended.
pub fn is_after_skipped_ranges(slot: &str) -> String {
    format!(
        "({} >= (select max(span.to) from postrider.relay relay, lateral ({}) span where relay.slot = {})) is not false",
        full_xid("o.xmin"),
        ranges_of("relay"),
        literal(slot)
    )
}

/// An SQL condition that holds if the row `o` may owe its mark to a range that an operator has given up.
pub fn may_be_given_up(slot: &str, outbox: &Outbox) -> String {
    may_be_in(Ranges::GivenUp, slot, outbox)
}

/// An SQL condition that holds if the row `o` may be in one of these ranges. A row with a later transaction id may have been
/// updated since, so it is judged by its event time.
///
/// A restore gives the rows new transaction ids, which has these consequences:
///
/// - A range that was recorded while all tables were empty never matches, even if the new ids fall within it.
/// - If the range was recorded in another cluster, its transaction ids and table OID are ignored. It then matches every
///   restored row, and every row whose event time is at or before the end of the range.
/// - A range from release 0.3 does not name its cluster, so the lower bound of a range is never applied to a restored row.
fn may_be_in(ranges: Ranges, slot: &str, outbox: &Outbox) -> String {
    let (xid, is_restored) = (full_xid("o.xmin"), may_be_restored(outbox));
    let is_foreign = "span.cluster <> (select system_identifier::text from pg_control_system())";
    let is_in_table = "coalesce(span.relation, o.tableoid) = o.tableoid";
    let is_after_start = format!("{is_foreign} or {is_in_table} and ({xid} >= span.from or {is_restored})");
    let is_before_end = format!("case when {is_foreign} then {is_restored} else {xid} < span.to end");
    // The ranges are read once, and not for each row.
    format!(
        "exists (
           with span as materialized (
             select span.*, coalesce(span.at, case when span.from = 0 then relay.created_at end) as end_time
             from postrider.relay relay, lateral ({all_ranges}) span
             where relay.slot = {name} and span.empty is not true and {is_considered})
           select from span
           where ({is_after_start}) and ({is_before_end} or coalesce({row_time} <= span.end_time, {without_time})))",
        all_ranges = ranges_of("relay"),
        name = literal(slot),
        is_considered = ranges.includes("relay", "span"),
        row_time = ranges.row_time("span", outbox),
        without_time = ranges.matches_without_time("span", slot, outbox),
    )
}

/// In these functions, `relay` is the alias of a row of `postrider.relay`, and `range` that of a row of [`ranges_of`].
impl Ranges {
    /// An SQL condition that holds if `range` is one of these.
    fn includes(self, relay: &str, range: &str) -> String {
        let has_all_older_rows = format!("{range}.relation is null and {range}.from = 0");
        let has_no_decision = format!(r#"({relay}.skipped @> '[{{"given_up": true}}]') is not true"#);
        let is_undecided =
            format!("coalesce(not {range}.given_up, {has_all_older_rows} and {has_no_decision})");
        match self {
            Self::All => "true".to_owned(),
            Self::Initial => format!("({range}.from = 0 or {range}.to = 0)"),
            Self::GivenUp => format!("not {is_undecided}"),
            Self::Undecided => is_undecided,
        }
    }

    /// An SQL expression for the time of the row `o` that is compared with the end of `range`.
    fn row_time(self, range: &str, outbox: &Outbox) -> String {
        let time = event_time(outbox);
        match self {
            Self::All | Self::GivenUp => time,
            Self::Initial => outbox.recorded_time(),
            // A time without a zone may be a local time, which is up to 14 hours ahead of UTC.
            Self::Undecided => format!(
                "({time} - case when {range}.given_up is not null and pg_typeof({column}) = 'timestamp'::regtype
                   then interval '14 hours' else interval '0' end)",
                column = outbox.time().as_deref().unwrap_or("null")
            ),
        }
    }

    /// An SQL condition that replaces that comparison if either time is unknown.
    fn matches_without_time(self, range: &str, slot: &str, outbox: &Outbox) -> String {
        match self {
            Self::All | Self::Initial => may_have_changed(slot, outbox),
            Self::GivenUp => "true".to_owned(),
            Self::Undecided => format!("{range}.given_up is not null"),
        }
    }
}

/// A query for the skipped ranges of the row of `postrider.relay` with the alias `relay`.
///
/// Release 0.1 did not record them. A row that is older than the schema therefore counts as skipped, unless a backfill has sent
/// it or a recorded range covers it. The age of the schema is read from the catalog row of the column `ctid`, which is written
/// only when its table is created.
fn ranges_of(relay: &str) -> String {
    format!(
        r#"select * from jsonb_to_recordset({relay}.skipped) recorded
             (relation oid, "from" bigint, "to" bigint, at timestamptz, empty boolean, cluster text, given_up boolean)
           union all
           select null as relation, 0 as "from", {schema_xid} as "to", null as at,
             {relay}.skipped @> '[{{"relation": null, "from": 0}}]' as empty, null as cluster, null as given_up
           from pg_attribute ctid_column
           where {relay}.existing_rows is null and ctid_column.attrelid = {relay}.tableoid and ctid_column.attnum = -1"#,
        schema_xid = full_xid("ctid_column.xmin")
    )
}

/// An SQL condition that holds if the row `o` may have been updated or rewritten. It relies on the statistics, which show an
/// update only after some seconds, and none from before a crash, a promotion or the restore of a dump. A restored row
/// therefore also counts as changed.
pub fn may_have_changed(slot: &str, outbox: &Outbox) -> String {
    may_have_changed_since(outbox, &format!("coalesce({}, {})", event_time(outbox), relay_created(slot)))
}

/// Like [`may_have_changed`], but judges the row's age by the best evidence, and ignores changes from before the relay.
pub fn may_have_changed_after_reading(slot: &str, outbox: &Outbox) -> String {
    may_have_changed_since(outbox, &format!("greatest({}, {})", outbox.recorded_time(), relay_created(slot)))
}

fn relay_created(slot: &str) -> String {
    format!("(select created_at from postrider.relay where slot = {})", literal(slot))
}

fn may_have_changed_since(outbox: &Outbox, time: &str) -> String {
    format!(
        "(pg_stat_get_tuples_updated(o.tableoid) > 0 or not current_setting('track_counts')::boolean
          or (select h.stored from postrider.table_history({relation}) h where h.stored > h.created) >= {xid}
          or {is_restored}
          or greatest(pg_last_xact_replay_timestamp(), (select stats_reset from pg_stat_archiver)) > {time}) is true",
        relation = outbox.relation(),
        is_restored = may_be_restored(outbox),
        xid = full_xid("o.xmin"),
    )
}

/// An SQL condition that holds if the row `o` is older than all indexes of its table. The restore of a dump loads the rows
/// before it creates the indexes.
fn may_be_restored(outbox: &Outbox) -> String {
    let (index, row) = (full_xid("x.xmin"), full_xid("o.xmin"));
    format!("(select min({index}) from pg_index x where x.indrelid = {}) >= {row}", outbox.relation())
}

fn event_time(outbox: &Outbox) -> String {
    format!("({})::timestamptz", outbox.time().as_deref().unwrap_or("null"))
}
