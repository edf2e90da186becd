//! The order in which rows that are read from the outbox table are sent.
//!
//! The stream delivers events in commit order, which a table does not store. Within an aggregate, rows are therefore
//! sorted by the best evidence that they have:
//!
//! 1. `aggregate_seq`.
//! 2. The commit timestamp, if the server records it and no update, rewrite or restore has replaced it.
//! 3. `insert_order`, or a column that a sequence fills. It follows commit order if the writers lock the aggregate
//!    before they insert.
//! 4. A numeric id that the application assigns, the event time, the transaction id and the physical location. These
//!    only approximate commit order, because a transaction can take them before it waits for a lock.
//!
//! A timer is sent at its due time instead. [`by_due_time`] puts it there, among the event times of the other rows.

use postrider_relay::Role;

use crate::outbox_table::{CommitTimes, Outbox};
use crate::preflight::coverage::full_xid;
use crate::sql::quote::{double_quoted, literal};

/// A query that numbers the matching rows from 1 in sending order. Its columns are `outbox`, `relation` (the table or
/// partition), `place` (the ctid), `xid`, `number`, and `approximate`, which marks a row whose place within its
/// aggregate is a guess.
///
/// Different aggregates are interleaved by event time, as are the rows of tables that use different sequences.
pub(crate) fn in_order(outboxes: &[Outbox], condition: impl Fn(&Outbox) -> String) -> String {
    numbered(outboxes, condition, |_| "null".to_owned())
}

/// Like [`in_order`], but a timer that has fallen due has the place of its due time.
pub fn by_due_time(outboxes: &[Outbox], condition: impl Fn(&Outbox) -> String) -> String {
    numbered(outboxes, condition, timer_time)
}

/// An SQL expression for the due time of the row `o` if it is a timer that has fallen due, and NULL otherwise.
///
/// The commit time is unknown, so a row that was due within a moment of its insert counts as an ordinary event.
fn timer_time(outbox: &Outbox) -> String {
    let Some(due) = outbox.due_time() else { return "null".to_owned() };
    let (written, time) = (outbox.written_time(), outbox.time().unwrap_or_else(|| "null".to_owned()));
    format!(
        "case when {due} > {written} + interval '100 ms' and {due} <= now() and {} is null
           and ({due} <= ({time})::timestamptz and {due} <= {written} + interval '1 s') is not true then {due} end",
        outbox.column(Role::AggregateSeq).as_deref().unwrap_or("null")
    )
}

fn numbered(
    outboxes: &[Outbox],
    condition: impl Fn(&Outbox) -> String,
    fires: fn(&Outbox) -> String,
) -> String {
    let has_commit_times = outboxes.iter().all(|outbox| outbox.order.commit_times.is_some());
    let sequence = |outbox: &Outbox| outbox.order.serial.as_ref().map(|(_, sequence)| *sequence);
    let has_one_sequence =
        outboxes.iter().all(|outbox| sequence(outbox).is_some_and(|oid| Some(oid) == sequence(&outboxes[0])));
    let table = |outbox: &Outbox| {
        let number = match &outbox.order.serial {
            Some((column, _)) => Some(format!("o.{}", double_quoted(column))),
            None => outbox.numeric_id().filter(|_| !outbox.order.has_scattered_numbers),
        };
        let is_serial = if has_commit_times { has_one_sequence } else { sequence(outbox).is_some() };
        let (committed, is_verified) = match outbox.order.commit_times.as_ref().filter(|_| has_commit_times) {
            Some(times) => commit_time(times, has_one_sequence),
            None => ("null".to_owned(), "false".to_owned()),
        };
        format!(
            "select {}::oid as outbox, o.tableoid as relation, o.ctid as place, o.xmin as xid,
               ({})::text as type, ({})::text as id, ({})::numeric as seq, ({})::timestamptz as at,
               ({committed})::timestamptz as committed, {is_verified} as verified, ({})::numeric as nr,
               {is_serial} as serial, {}::bigint as series, ({})::timestamptz as fires
             from {} o where {}",
            outbox.oid,
            outbox.value(Role::AggregateType),
            outbox.value(Role::AggregateId),
            outbox.column(Role::AggregateSeq).as_deref().unwrap_or("null"),
            outbox.time().as_deref().unwrap_or("null"),
            number.as_deref().unwrap_or("null"),
            sequence(outbox).filter(|_| !has_commit_times).unwrap_or(0),
            fires(outbox),
            outbox.from(),
            condition(outbox)
        )
    };
    let tables: Vec<String> = outboxes.iter().map(table).collect();
    // If only some rows of an aggregate have a sequence number, the other evidence comes first.
    format!(
        "select r.outbox, r.relation, r.place, r.xid, r.approximate,
           row_number() over (order by r.reached nulls first, r.type, r.id, r.run, r.nth) as number
         from (
           select r.*, max(coalesce(r.fires, r.at)) over run as reached, row_number() over run as nth,
             r.several and not r.sequenced and r.fires is null
               and (r.mixed or not (r.verified or (r.serial and r.nr is not null))) as approximate
           from (
             select r.*, count(*) over aggregate > 1 as several, every(r.seq is not null) over aggregate as sequenced,
               min(r.series) over aggregate <> max(r.series) over aggregate as mixed,
               case when r.fires is not null then -1 when every(r.seq is not null) over aggregate then 0 else r.series end as run
             from ({}) r window aggregate as (partition by r.type, r.id, r.fires is null)) r
           window run as (partition by r.type, r.id, r.run
             order by r.fires, case when r.sequenced then r.seq end, r.committed nulls first, r.nr nulls first,
               r.seq nulls first, r.at nulls first, {}, r.relation, r.place)) r",
        tables.join(" union all "),
        full_xid("r.xid")
    )
}

/// Like [`by_due_time`], but only the last `limit` rows are certain to be included, and their numbers are smaller.
///
/// Sorting every matching row is slow. The last rows belong to the aggregates that have the latest event times, so only
/// those aggregates are sorted.
pub fn last_in_order(outboxes: &[Outbox], condition: impl Fn(&Outbox) -> String, limit: u32) -> String {
    let aggregate = |outbox: &Outbox| {
        [Role::AggregateType, Role::AggregateId].map(|role| format!("({})::text", outbox.value(role)))
    };
    let table = |outbox: &Outbox| {
        let ([kind, id], time) = (aggregate(outbox), outbox.time().unwrap_or_else(|| "null".to_owned()));
        format!(
            "select coalesce({}, ({time})::timestamptz) as at, {kind} as type, {id} as id from {} o where {}",
            timer_time(outbox),
            outbox.from(),
            condition(outbox)
        )
    };
    let is_latest = |outbox: &Outbox| {
        let [kind, id] = aggregate(outbox);
        format!(
            "({}) and ((coalesce({kind}, ''), coalesce({id}, '')) in (table latest)) is true",
            condition(outbox)
        )
    };
    format!(
        "with latest as materialized (
           select coalesce(type, ''), coalesce(id, '')
           from (select * from ({}) r order by at desc nulls last, type desc, id desc limit {limit}) r)
         {}",
        outboxes.iter().map(table).collect::<Vec<_>>().join(" union all "),
        by_due_time(outboxes, is_latest)
    )
}

/// Returns SQL expressions for the commit timestamp of the row `o`, and for whether it is certainly that of the insert.
/// An uncertain timestamp is used only if the table has no serial column.
fn commit_time(CommitTimes { loaded, counted }: &CommitTimes, has_serial: bool) -> (String, String) {
    let time = "pg_xact_commit_timestamp(o.xmin)";
    let is_original = format!("{time} > {}", literal(loaded));
    let is_verified = format!("({is_original} and {time} > {}) is true", literal(counted));
    (
        format!("case when {} then {time} end", if has_serial { &is_verified } else { &is_original }),
        is_verified,
    )
}
