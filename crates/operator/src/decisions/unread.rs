//! Finds the selected events that a relay has neither stored nor acknowledged, for the previews and reports of all commands
//! that drop or miss such events.
//!
//! The search reads the outbox. It therefore cannot see a logical message, the copy of a replay, or an event whose row the
//! application has deleted. It can include an event that was delivered after the relay's last checkpoint.

use std::time::Duration;

use postrider_lookup::events::stored::IS_REPLAY;
use postrider_lookup::events::{EventFilter, unix_us, with_select_grants};
use postrider_lookup::evidence::cancelled_us;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::coverage::full_xid;
use postrider_postgres::preflight::recorded_relays::RecordedRelays;
use postrider_postgres::prune::{self, Limits};
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::sql::quote::comma_list;
use postrider_postgres::sql::state::{FINAL, UNDELIVERED};
use postrider_postgres::{Admin, Error, Filter, RelayTarget, literal, preflight, source};
use postrider_relay::Role;

use super::backlogs::wait_for_backlogs;
use super::requests::SubmittedRequest;

const WHAT: &str = "look for unread events";

/// How long a search waits for a running relay to catch up. An idle relay acknowledges about once per second.
pub(crate) const FIRST_WAIT: Duration = Duration::from_millis(1500);

/// How much longer [`Unread::timers`] waits if the first search has found events.
const SECOND_WAIT: Duration = Duration::from_secs(5);

/// How long one table is searched if the result only informs the operator.
const CHEAP_SEARCH: Duration = Duration::from_secs(10);

/// The result of a search.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Unread {
    /// The number of selected events that the relay has neither stored nor acknowledged.
    pub(crate) events: u64,
    /// Whether the relay is stopped or behind, so that it may also have unread events without an outbox row.
    pub(crate) may_be_more: bool,
    /// Whether the relay has a gap. If so, rows that were written after the gap began count as unacknowledged, even if
    /// the relay has sent them.
    pub(crate) has_gap: bool,
}

impl Unread {
    /// Counts all unread events of the relay.
    pub(crate) async fn all(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        let count = |outbox: &Outbox, rows: &Rows| Some(count_where(outbox, &rows.is_unread));
        search(admin, target, FIRST_WAIT, Some(CHEAP_SEARCH), count).await
    }

    /// Counts the matching unread events that have a due time. The commands cannot cancel or send these events. One that is
    /// already due is counted only if `includes_due` is true.
    pub(crate) async fn timers(
        admin: &Admin,
        target: &RelayTarget,
        filter: &Filter,
        includes_due: bool,
    ) -> Result<Self, Error> {
        // --reason, --older-than and --position match columns of the quarantine table, so they cannot select an unread event.
        if !filter.reasons.is_empty() || filter.older_than.is_some() || !filter.positions.is_empty() {
            return Ok(Self::default());
        }
        let (filter, target) = (event_filter(filter), &with_all_tables(admin, target).await?);
        let count = |outbox: &Outbox, rows: &Rows| {
            let due = outbox.due_time()?;
            let is_wanted = if includes_due { is_timer(outbox) } else { format!("{due} > now()") };
            let is_selected = filter.condition(outbox, &target.mapping);
            Some(count_where(outbox, &format!("{is_selected} and {is_wanted} and {}", rows.is_unread)))
        };
        let first = search(admin, target, FIRST_WAIT, None, count).await?;
        if first.events == 0
            || first.has_gap
            || !preflight::inspect(admin, target).await?.source().is_active()
        {
            return Ok(first);
        }
        search(admin, target, SECOND_WAIT, None, count).await
    }

    /// Counts the unread events that a discard with this filter would drop together with their aggregates.
    pub(crate) async fn followers(
        admin: &Admin,
        target: &RelayTarget,
        filter: &Filter,
    ) -> Result<Self, Error> {
        if !filter.is_by_aggregate() {
            return Ok(Self::default());
        }
        let backlog = Backlog::read(admin, target, FIRST_WAIT).await?;
        backlog.count_followers(admin, filter, &format!("q.state in {UNDELIVERED}"), "true").await
    }

    /// Counts the events that were unread when `request` discarded their aggregates. The decision does not wait for this search.
    pub(crate) async fn discarded_by(
        admin: &Admin,
        target: &RelayTarget,
        filter: &Filter,
        request: &SubmittedRequest,
    ) -> Result<Self, Error> {
        let Some(snapshot) = request.snapshot.as_ref().filter(|_| request.aggregates > 0) else {
            return Ok(Self::default());
        };
        let backlog = Backlog::read(admin, target, FIRST_WAIT).await?;
        let is_discarded = format!("q.command_id = any ('{{{}}}')", comma_list(&request.commands));
        // The relay stores such an event as discarded when it reads it, which it may have done by now.
        let statement =
            format!("select count(*) from postrider.quarantine q where q.slot = $1 and {is_discarded}");
        let stored: i64 =
            admin.query(WHAT, Operation::Operate, &statement, &[target.slot()]).await?[0].get(0);
        let mut unread =
            backlog.count_followers(admin, filter, &is_discarded, &is_visible_in(snapshot)).await?;
        unread.events += stored.cast_unsigned().saturating_sub(request.events);
        Ok(unread)
    }
}

/// Adds those of the relay's tables that a partial configuration lacks.
async fn with_all_tables(admin: &Admin, target: &RelayTarget) -> Result<RelayTarget, Error> {
    let relays = RecordedRelays::read(admin, target).await?.relays;
    let own = relays.iter().filter(|relay| relay.slot == target.slot() && !relay.listed.is_empty());
    let tables = target.tables().iter().chain(own.flat_map(|relay| &relay.omitted));
    Ok(target.for_relay(target.slot(), None, tables.cloned().collect()))
}

/// Waits for the relay for up to `wait`, and calls [`Backlog::count`] unless it has caught up.
async fn search(
    admin: &Admin,
    target: &RelayTarget,
    wait: Duration,
    limit: Option<Duration>,
    statement: impl Fn(&Outbox, &Rows) -> Option<String>,
) -> Result<Unread, Error> {
    let backlog = Backlog::read(admin, target, wait).await?;
    if backlog.is_caught_up() { Ok(Unread::default()) } else { backlog.count(admin, limit, statement).await }
}

/// What one relay has yet to acknowledge.
#[derive(Debug)]
pub(crate) struct Backlog {
    pub(crate) target: RelayTarget,
    acknowledged: Acknowledged,
    pub(crate) has_gap: bool,
}

#[derive(Debug)]
enum Acknowledged {
    /// The relay has caught up with everything that is visible in this snapshot.
    Snapshot(String),
    /// It is stopped, is behind or has a gap.
    Below(Limits),
    /// Its position proves nothing, for example because its slot is lost.
    Unknown,
}

/// SQL conditions on the outbox row `o`, for one relay.
#[expect(clippy::struct_field_names, reason = "each field is a predicate")]
pub(crate) struct Rows {
    is_passed: String,
    /// The event has a row in the quarantine table, in any state.
    is_stored: String,
    /// The event is neither acknowledged, stored nor cancelled.
    pub(crate) is_unread: String,
}

impl Backlog {
    /// Reads the position of the target's relay. If that relay is running, it gets `wait` to catch up.
    pub(crate) async fn read(admin: &Admin, target: &RelayTarget, wait: Duration) -> Result<Self, Error> {
        let inspection = preflight::inspect(admin, target).await?;
        let (has_gap, is_active) = (!inspection.gaps().is_empty(), inspection.source().is_active());
        let snapshot =
            admin.query(WHAT, Operation::Operate, "select pg_current_snapshot()::text", &[]).await?[0].get(0);
        let slots = vec![target.slot().to_owned()];
        let acknowledged = if is_active && !has_gap && wait_for_backlogs(admin, slots, wait).await?.is_empty()
        {
            Acknowledged::Snapshot(snapshot)
        } else {
            Box::pin(prune::own_limits(admin, target, false))
                .await?
                .map_or(Acknowledged::Unknown, Acknowledged::Below)
        };
        Ok(Self { target: target.clone(), acknowledged, has_gap })
    }

    /// The backlog of a relay whose position cannot be read.
    pub(crate) fn unknown(target: RelayTarget) -> Self {
        Self { target, acknowledged: Acknowledged::Unknown, has_gap: false }
    }

    pub(crate) fn is_caught_up(&self) -> bool {
        matches!(self.acknowledged, Acknowledged::Snapshot(_))
    }

    pub(crate) async fn rows(&self, admin: &Admin, outbox: &Outbox) -> Result<Rows, Error> {
        let is_passed = match &self.acknowledged {
            Acknowledged::Snapshot(snapshot) => is_visible_in(snapshot),
            Acknowledged::Below(limits) => limits.passed_rows(admin, outbox).await?.condition,
            Acknowledged::Unknown => "false".to_owned(),
        };
        let is_cancelled = outbox.due_time().map_or("false".to_owned(), |due| {
            format!(
                "{} and {} < coalesce({}, {})",
                is_timer(outbox),
                cancelled_us(outbox),
                unix_us(&due),
                i64::MAX
            )
        });
        let is_stored = format!("exists ({})", self.stored_copies(outbox));
        let is_unread = format!("(not {is_passed} and ({is_cancelled}) is not true and not {is_stored})");
        Ok(Rows { is_passed, is_stored, is_unread })
    }

    /// Counts the matching events that the relay has yet to send, whether they are unread or stored.
    pub(crate) async fn count_unsent(&self, admin: &Admin, filter: &EventFilter) -> Result<u64, Error> {
        let count = |outbox: &Outbox, Rows { is_unread, .. }: &Rows| {
            let (is_selected, copies) =
                (filter.condition(outbox, &self.target.mapping), self.stored_copies(outbox));
            let is_unsent = format!("{is_unread} or exists ({copies} and q.state not in {FINAL})");
            Some(count_where(outbox, &format!("{is_selected} and ({is_unsent})")))
        };
        Ok(self.count(admin, None, count).await?.events)
    }

    /// Counts the unread rows `o` that meet `is_included`, and follow a stored event `q` that meets `is_head`.
    async fn count_followers(
        &self,
        admin: &Admin,
        filter: &Filter,
        is_head: &str,
        is_included: &str,
    ) -> Result<Unread, Error> {
        if self.is_caught_up() {
            return Ok(Unread::default());
        }
        let (filter, slot) = (event_filter(filter), literal(self.target.slot()));
        let count = |outbox: &Outbox, Rows { is_passed, is_stored, .. }: &Rows| {
            let [kind, id] = [Role::AggregateType, Role::AggregateId].map(|role| outbox.part_value(role));
            let (aggregate, xid, written) =
                (format!("{kind}::text, {id}::text"), full_xid("o.xmin"), outbox.written_time());
            // The checkpoint lags, but the relay has certainly read the rows that precede a stored one. An update changes a
            // row's transaction id and the application chooses its time, so both must agree.
            Some(format!(
                "with candidates (kind, id, xid, written, is_stored) as materialized (
                   select {aggregate}, {xid}, {written}, {is_stored} from {} o
                   where {} and {is_included} and not {is_passed} and ({}) is not true and ({aggregate}) in (
                     select q.aggregate_type, q.aggregate_id from postrider.quarantine q
                     where q.slot = {slot} and q.scope = 'key' and {is_head}))
                 select count(*) from (
                   select *, max(xid) filter (where is_stored) over same as last_xid,
                     max(written) filter (where is_stored) over same as last_written
                   from candidates window same as (partition by kind, id)) c
                 where not is_stored and (xid <= last_xid and coalesce(written < last_written, xid < last_xid)) is not true",
                outbox.from(),
                filter.condition(outbox, &self.target.mapping),
                is_timer(outbox)
            ))
        };
        self.count(admin, Some(CHEAP_SEARCH), count).await
    }

    /// Adds up the results of a counting `statement` for each table that has one. A statement fails after `limit`.
    async fn count(
        &self,
        admin: &Admin,
        limit: Option<Duration>,
        statement: impl Fn(&Outbox, &Rows) -> Option<String>,
    ) -> Result<Unread, Error> {
        let outboxes = source::outboxes(admin, &self.target, &self.target.mapping).await?;
        let mut unread = Unread { events: 0, may_be_more: !self.is_caught_up(), has_gap: self.has_gap };
        let timeout = format!("set local statement_timeout = {}", limit.unwrap_or_default().as_millis());
        for outbox in &outboxes {
            let Some(statement) = statement(outbox, &self.rows(admin, outbox).await?) else { continue };
            admin.begin(WHAT).await?;
            let rows = async {
                admin.batch(WHAT, Operation::Operate, &timeout).await?;
                source::create_helper_functions(admin, WHAT, &statement).await?;
                admin.query_within(WHAT, Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await
            };
            let rows = rows.await;
            admin.end(WHAT, "rollback").await?;
            let rows = rows.map_err(|error| with_select_grants(admin, error, &outboxes))?;
            unread.events += rows[0].get::<_, i64>(0).cast_unsigned();
        }
        Ok(unread)
    }

    /// A query for the relay's quarantine rows `q` that hold the event of the outbox row `o`.
    fn stored_copies(&self, outbox: &Outbox) -> String {
        let slot = literal(self.target.slot());
        format!("select from postrider.quarantine q where q.slot = {slot} and {}", is_stored_copy(outbox))
    }
}

fn event_filter(filter: &Filter) -> EventFilter {
    let Filter { ids, aggregates, types, .. } = filter.clone();
    EventFilter { ids, aggregates, types, ..EventFilter::default() }
}

fn count_where(outbox: &Outbox, condition: &str) -> String {
    format!("select count(*) from {} o where {condition}", outbox.from())
}

/// An SQL condition that the row `o` was written before its due time. It is null if the row has none.
fn is_timer(outbox: &Outbox) -> String {
    outbox
        .due_time()
        .map_or("false".to_owned(), |due| format!("{due} > coalesce({}, '-infinity')", outbox.written_time()))
}

/// An SQL condition that the row `o` was committed before the snapshot was taken.
fn is_visible_in(snapshot: &str) -> String {
    format!("pg_visible_in_snapshot(greatest({}, 0)::text::xid8, {})", full_xid("o.xmin"), literal(snapshot))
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
