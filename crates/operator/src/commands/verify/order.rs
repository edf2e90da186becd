//! Finds the missing events that a repair would deliver after a later event of their aggregate.
//!
//! The comparison sees only the rows within its filters, so this reads all rows of the affected aggregates, in sending order.

use std::collections::{BTreeSet, HashMap, HashSet};

use postrider_config::{Config, build};
use postrider_lookup::comparison::inbox::Inbox;
use postrider_lookup::comparison::missing::{Missing, Part};
use postrider_lookup::events::mapper::{RowMapper, messages_of};
use postrider_lookup::evidence::scan::{Scan, selectable_id};
use postrider_lookup::inbox::{InboxState, InboxTrace};
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::sql::quote::comma_list;
use postrider_postgres::{Admin, Error, literal};
use postrider_relay::{AggregateKey, MappingSettings, Message, Position, Role, matches_topic};
use tokio_postgres::Row;

use crate::replays::plan::ReplayPlan;
use crate::replays::reader::{PlanReader, PlannedRow};

/// The OID of a table, and the id of a row.
pub(super) type RowId = (u32, String);

/// Where the consumer may have later events.
pub(super) struct Progress<'a> {
    pub(super) inbox: &'a Inbox<'a>,
    /// The patterns of its queue, if that has messages. Without a pattern, it receives all events.
    pub(super) queued: Option<&'a [String]>,
}

impl Progress<'_> {
    /// Whether the consumer handles this message before one that is sent now. With sequence numbers, a message that it has not
    /// completed waits for the missing one.
    fn comes_first(&self, message: &Message, trace: Option<&InboxTrace>, may_be_queued: bool) -> bool {
        let waits = message.headers().any(|(name, _)| name == "aggregate_seq");
        let is_bound = |patterns: &[String]| {
            patterns.is_empty() || patterns.iter().any(|it| matches_topic(it, message.routing_key()))
        };
        match trace {
            Some(trace) if trace.state == InboxState::Completed => trace.is_received,
            Some(trace) if trace.state == InboxState::Deferred => !waits,
            _ => !waits && may_be_queued && self.queued.is_some_and(is_bound),
        }
    }
}

/// Returns all missing events of the aggregates in which a later event has overtaken one. Sending the others would only overtake
/// it again.
pub(super) async fn overtaken(
    (admin, config): (&Admin, &Config),
    scan: &Scan<'_>,
    missing: &Missing,
    progress: &Progress<'_>,
) -> anyhow::Result<HashSet<RowId>> {
    if missing.events == 0 || !config.outbox.ordered {
        return Ok(HashSet::new());
    }
    let is_missing = |table: u32, id: &str| missing.contains(Part::All, table_number(scan, table), id);
    let plan = Box::pin(plan_aggregates(admin, scan, is_missing)).await?;
    let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) });
    let (mut reader, mut earlier) = (PlanReader::new(&plan), HashMap::<AggregateKey, Vec<RowId>>::new());
    let mut reversed = HashSet::new();
    let select = |outbox: &Outbox| format!("{} as id", selectable_id(outbox));
    while let Some(rows) = reader.next(admin, &plan, select, |row| row.get::<_, Option<String>>("id")).await?
    {
        let mut events = Vec::new();
        for PlannedRow { table, row, extra: id, .. } in rows {
            let event = mapper.map(&row, Position::default(), 0)?;
            events.extend(event.map(|event| ((table, id.unwrap_or_default()), event)));
        }
        let ids = events.iter().flat_map(|(_, event)| messages_of(event).flatten().map(Message::message_id));
        let traces = progress.inbox.traces(ids.collect()).await?;
        for ((table, id), event) in events {
            let Ok(built) = &event.result else { continue };
            // An event that is only queued counts as missing too.
            let may_be_queued = event.due_us.is_none();
            let comes_first = |message: &Message| {
                progress.comes_first(message, traces.get(message.message_id()), may_be_queued)
            };
            if earlier.contains_key(&built.aggregate) && messages_of(&event).flatten().any(comes_first) {
                reversed.insert(built.aggregate.clone());
            }
            if is_missing(table, &id) {
                earlier.entry(built.aggregate.clone()).or_default().push((table, id));
            }
        }
    }
    Ok(reversed.iter().filter_map(|aggregate| earlier.remove(aggregate)).flatten().collect())
}

/// Selects the rows that the scan compares.
pub(super) async fn plan_selection(admin: &Admin, scan: &Scan<'_>) -> Result<ReplayPlan, Error> {
    let tables = scan.selections();
    let outboxes = tables.iter().map(|(outbox, _)| (*outbox).clone()).collect();
    ReplayPlan::read(admin, outboxes, |outbox| tables[table_number(scan, outbox.oid)].1.to_owned()).await
}

/// The number by which [`Missing`] knows a table of the scan.
pub(super) fn table_number(scan: &Scan<'_>, oid: u32) -> usize {
    scan.selections().iter().position(|(own, _)| own.oid == oid).expect("the plan has the scan's tables")
}

/// Selects all rows of the aggregates that have a missing event.
async fn plan_aggregates(
    admin: &Admin,
    scan: &Scan<'_>,
    is_missing: impl Fn(u32, &str) -> bool,
) -> anyhow::Result<ReplayPlan> {
    let aggregate = |outbox: &Outbox| {
        let [kind, id] = [Role::AggregateType, Role::AggregateId].map(|role| outbox.part_value(role));
        format!("concat(({kind})::text, '/', ({id})::text)")
    };
    let (mut selected, mut aggregates) = (plan_selection(admin, scan).await?, BTreeSet::new());
    let read = |outbox: &Outbox| {
        Some(format!("{} as id, {} as aggregate", selectable_id(outbox), aggregate(outbox)))
    };
    let note = |outbox: &Outbox, _: usize, row: &Row| {
        if row.get::<_, Option<&str>>("id").is_some_and(|id| is_missing(outbox.oid, id)) {
            aggregates.insert(literal(row.get("aggregate")));
        }
        false
    };
    selected.remove_if(admin, "look for the events", read, note, &mut |_| {}).await?;
    let list = comma_list(aggregates);
    let condition = |outbox: &Outbox| format!("{} = any (array[{list}]::text[])", aggregate(outbox));
    Ok(ReplayPlan::read(admin, selected.outboxes.clone(), condition).await?)
}
