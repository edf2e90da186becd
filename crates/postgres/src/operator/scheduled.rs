//! Queries behind `postrider scheduled`. Scheduled events are rows of `postrider.quarantine`.

use std::time::Duration;

use postrider_relay::{Columns, Position, Role};
use tokio_postgres::types::Type;

use super::compat::{CANCEL_BY_ID, wait_for_backlogs};
use super::events::{EventFilter, unix_us, with_select_grants};
use super::filter::{Condition, Filter};
use super::find::cancelled_us;
use super::quarantine_view::{ParkedEvent, SCAN_TIMEOUT, document, event_json, query_quarantine, unreadable};
use super::replay::control::has_active_relay;
use super::requests::Withdrawal;
use super::stored_events::IS_REPLAY;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::source::backfill::outbox_table::Outbox;
use crate::sql::position::position;
use crate::sql::state::RowState::{Cancelled, Scheduled};
use crate::sql::target::RelayTarget;
use crate::{preflight, prune, source};

const WHAT: &str = "list the scheduled events";

/// How long [`count_unstored`] waits for a running relay to catch up before it searches the outbox.
const FIRST_WAIT: Duration = Duration::from_millis(1500);

/// How much longer [`count_unstored`] waits if the first search has found events.
const SECOND_WAIT: Duration = Duration::from_secs(5);

/// Returns the events at these positions that are still scheduled, each with its due time in RFC 3339 format.
pub async fn scheduled_events(
    admin: &Admin,
    slot: &str,
    positions: &[Position],
) -> Result<Vec<(ParkedEvent, String)>, Error> {
    let mut condition = Condition::of_slot(slot);
    condition.at_positions(positions);
    let statement = format!(
        r#"select {}, coalesce(to_char(q.due_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'), q.due_at::text, '')
           from postrider.quarantine q where {} and q.state = {Scheduled} order by q.due_at, q.commit_lsn, q.index"#,
        event_json(Some(1024)),
        condition.text()
    );
    let found = query_quarantine(admin, WHAT, &statement, &condition).await?;
    found.iter().map(|row| Ok((document(row, 0)?, row.get(1)))).collect()
}

/// Returns the positions of some pending events: those that are due first, and those that were stored first.
pub async fn sample_pending(admin: &Admin, slot: &str) -> Result<Vec<Position>, Error> {
    let rows = query_quarantine(admin, WHAT, include_str!("scheduled/sample.sql"), &Condition::of_slot(slot))
        .await?;
    rows.iter().map(|row| position(row, 0)).collect::<Result<_, _>>().map_err(unreadable)
}

/// The result of [`count_unstored`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Unstored {
    /// The number of selected events that the relay has neither stored nor acknowledged.
    pub events: u64,
    /// Whether the relay has a gap. If so, rows that were written after the gap began count as unacknowledged, even if
    /// the relay has sent them.
    pub has_gap: bool,
}

/// Counts the matching outbox rows that have a due time, and that the relay has neither stored nor acknowledged. The commands
/// cannot cancel or send these events. A row that is already due is counted only if `includes_due` is true.
///
/// The outbox is searched only if the relay is stopped, is behind or has a gap.
pub async fn count_unstored(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &Filter,
    includes_due: bool,
) -> Result<Unstored, Error> {
    // --reason, --older-than and --position match columns of the quarantine table, so they cannot select an unstored event.
    if !filter.reasons.is_empty() || filter.older_than.is_some() || !filter.positions.is_empty() {
        return Ok(Unstored::default());
    }
    let filter = EventFilter {
        ids: filter.ids.clone(),
        aggregates: filter.aggregates.clone(),
        ..EventFilter::default()
    };
    let search = || count_in_outbox(admin, target, columns, &filter, includes_due);
    let has_gap = !preflight::inspect(admin, target).await?.gaps().is_empty();
    if has_gap || !has_active_relay(admin, target).await? {
        return Ok(Unstored { events: search().await?, has_gap });
    }
    let mut events = 0;
    for limit in [FIRST_WAIT, SECOND_WAIT] {
        let behind = wait_for_backlogs(admin, vec![target.slot().to_owned()], limit).await?;
        events = if behind.is_empty() { 0 } else { search().await? };
        if events == 0 {
            break;
        }
    }
    Ok(Unstored { events, has_gap })
}

async fn count_in_outbox(
    admin: &Admin,
    target: &RelayTarget,
    columns: &Columns,
    filter: &EventFilter,
    includes_due: bool,
) -> Result<u64, Error> {
    let what = "look for unread scheduled events";
    let limits = prune::own_limits(admin, target, false).await?;
    let (outboxes, mut count) = (source::outboxes(admin, target, columns).await?, 0);
    for outbox in &outboxes {
        let Some(due) = outbox.due_time() else { continue };
        let is_passed = match &limits {
            Ok(limits) => limits.passed_rows(admin, outbox).await?.condition,
            // Without a usable slot, no row is known to be acknowledged.
            Err(_) => "false".to_owned(),
        };
        let earliest = if includes_due { outbox.written_time() } else { "now()".to_owned() };
        let statement = format!(
            "select count(*) from {} o
             where {} and {due} > coalesce({earliest}, '-infinity') and not {is_passed}
               and ({} < coalesce({}, {})) is not true
               and not exists (select from postrider.quarantine q where q.slot = $1 and {})",
            outbox.from(),
            filter.condition(outbox, columns),
            cancelled_us(outbox),
            unix_us(&due),
            i64::MAX,
            is_stored_copy(outbox)
        );
        source::create_helper_functions(admin, what, &statement).await?;
        let slot = target.slot();
        let rows = admin
            .query_within(what, Operation::Operate, SCAN_TIMEOUT, &statement, &[(&slot, Type::TEXT)])
            .await;
        count += rows.map_err(|error| with_select_grants(admin, error, &outboxes))?[0].get::<_, i64>(0);
    }
    Ok(count.cast_unsigned())
}

/// An SQL condition that the quarantine row `q` holds the event of the outbox row `o`. If an id was used again, an older
/// quarantine row belongs to the earlier event.
fn is_stored_copy(outbox: &Outbox) -> String {
    let Some(id) = outbox.part(Role::Id) else { return "false".to_owned() };
    let inserted_us = outbox.inserted_us().unwrap_or_else(|| "null".to_owned());
    format!(
        "q.outbox_id = format('%s', {id}) and not {IS_REPLAY} and ({inserted_us} <= {}) is not false",
        unix_us("q.committed_at")
    )
}

/// The result of [`Cancellation::run`].
#[derive(Clone, Debug)]
pub struct Cancellation {
    /// The number of matching events.
    pub events: u64,
    /// The number of events that were cancelled.
    pub cancelled: u64,
    /// The cancelled events that were already due, so that a running relay may have read them.
    pub due: Vec<Position>,
    /// The decision, whose result the caller can wait for.
    pub withdrawal: Withdrawal,
}

impl Cancellation {
    /// Cancels exactly the matching events of this relay, or only counts them.
    pub async fn run(admin: &Admin, slot: &str, filter: &Filter, dry_run: bool) -> Result<Self, Error> {
        let condition = Condition::of_pending(slot, filter);
        let has_function = SchemaLevel::read(admin).await? >= SchemaLevel::TIMERS;
        let (change, cancelled) = match (dry_run, has_function) {
            (true, _) => ("", "0::bigint"),
            (false, true) => ("", "postrider.cancel_stored($1, array_agg(commit_lsn), array_agg(index))"),
            (false, false) => (CANCEL_BY_ID, "(select count(*) from cancelled)"),
        };
        let statement = format!(
            "with chosen as materialized (select commit_lsn, index, outbox_id from postrider.quarantine q where {}){change}
             select count(*) as events, {cancelled} as cancelled, now() as at from chosen",
            condition.text()
        );
        let rows = query_quarantine(admin, "cancel the events", &statement, &condition).await?;
        let [events, cancelled] =
            ["events", "cancelled"].map(|column| rows[0].get::<_, i64>(column).cast_unsigned());
        if !dry_run && !has_function && cancelled < events {
            SchemaLevel::TIMERS.require(admin).await?;
        }
        // This needs a second statement, because the time must be after the commit.
        let mut condition = Condition::of_slot(slot);
        let withdrawal = Withdrawal { at: rows[0].get("at") };
        let changed_at = condition.add(withdrawal.at, Type::TIMESTAMPTZ);
        let statement = format!(
            "select q.commit_lsn, q.index from postrider.quarantine q
             where {} and q.due_at <= now() and (q.state = {Cancelled} and q.changed_at = {changed_at}
               or q.command_id in (select id from postrider.command where requested_at = {changed_at}))",
            condition.text()
        );
        let due = query_quarantine(admin, "cancel the events", &statement, &condition).await?;
        let due = due.iter().map(|row| position(row, 0)).collect::<Result<_, _>>().map_err(unreadable)?;
        Ok(Self { events, cancelled, due, withdrawal })
    }
}
