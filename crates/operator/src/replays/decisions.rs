//! Applies the operators' decisions to the events of a replay.
//!
//! A cancelled event is never sent. A discarded one is sent only if `--id` names it, which also revives it for later replays.
//! A discard covers only the messages that were stored, so those that an event had delivered to its earlier routes are sent.

use postrider_config::{Config, build};
use postrider_lookup::events::OutboxRow;
use postrider_lookup::events::mapper::{RowMapper, messages_of, route_of};
use postrider_postgres::connect::client::Parameter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::source::backfill::records::Records;
use postrider_postgres::sql::state::IS_DECISION;
use postrider_postgres::sql::state::RowState::{Cancelled, Discarded};
use postrider_postgres::{Admin, Error, RelayTarget, literal};
use postrider_relay::{MappingSettings, Position};
use postrider_terminal::progress::Progress;
use serde::Deserialize;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::plan::{ReplayPlan, ReplayTo};

const WHAT: &str = "look for discarded events";

/// Returns no row on the schema of a release before 0.14.0.
const REVIVED_COLUMN: &str =
    "select has_column_privilege(attrelid, attnum, 'update') as may_update from pg_attribute
    where attrelid = 'postrider.quarantine'::regclass and attname = 'revived'";

const REVIVE: &str = "
update postrider.quarantine q set revived = coalesce(q.revived, '{}') || jsonb_build_object($2, $3)
from unnest($4::pg_lsn[], $5) n (commit_lsn, index) where (q.slot, q.commit_lsn, q.index) = ($1, n.commit_lsn, n.index)";

/// An exchange and a routing key. Either is missing if the row could not be mapped.
pub(crate) type Route = (Option<String>, Option<String>);

/// Returns the routes of a row's messages, in sending order.
pub(crate) type RoutesOf<'a> = &'a mut dyn FnMut(&OutboxRow) -> Vec<Route>;

/// The quarantine row of a discarded event.
#[derive(Debug, Deserialize)]
struct Discard {
    commit_lsn: String,
    index: i64,
    /// The route of the first message that was discarded.
    route: Route,
    /// The number of discarded messages, unless the row has lost them after `quarantine.retention_days`.
    messages: Option<usize>,
    is_revived: bool,
}

impl Discard {
    /// The number of the event's messages that precede the discarded ones. It is 0 in case of doubt.
    fn earlier_messages(&self, routes: &[Route]) -> usize {
        let is_first_discarded = |at: &usize| routes.get(*at) == Some(&self.route);
        // Several messages can have the same route, so their number is the better evidence.
        let counted = self.messages.and_then(|messages| routes.len().checked_sub(messages));
        counted.into_iter().chain(0..routes.len()).find(is_first_discarded).unwrap_or(0)
    }
}

/// What the decisions mean for a replay.
#[derive(Debug, Default)]
pub(crate) struct Decisions {
    /// The number of events that are left out because an operator has cancelled them.
    pub(crate) withdrawn: usize,
    /// The number of events that are left out because they are discarded.
    pub(crate) discarded: usize,
    /// The discarded events that are sent because they are named.
    named: Vec<Discard>,
    may_revive: bool,
}

impl Decisions {
    /// Removes the cancelled events from `plan`, and the discarded ones unless `are_named`. `routes_of` is needed only if an
    /// event can have several messages.
    pub(crate) async fn apply(
        admin: &Admin,
        target: &RelayTarget,
        plan: &mut ReplayPlan,
        to: ReplayTo<'_>,
        are_named: bool,
        mut routes_of: Option<RoutesOf<'_>>,
        on_progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Self, Error> {
        let Some(records) = Records::of(admin, target).await? else { return Ok(Self::default()) };
        let column = admin.query(WHAT, Operation::Operate, REVIVED_COLUMN, &[]).await?.pop();
        let is_revived = if column.is_some() { is_revived(to) } else { "false".to_owned() };
        let mut decisions =
            Self { may_revive: column.is_some_and(|row| row.get("may_update")), ..Self::default() };
        let (reads_cells, mut limits) = (routes_of.is_some(), Vec::new());
        let read = |outbox: &Outbox| {
            let cells =
                if reads_cells { outbox.bounded_bytes(admin.encoding()) } else { "null::bytea[]".to_owned() };
            Some(select_list(&records.of_row(outbox)?, &is_revived, &cells))
        };
        let is_unwanted = |outbox: &Outbox, index: usize, row: &Row| {
            if row.get::<_, Option<bool>>("is_cancelled") == Some(true) {
                decisions.withdrawn += 1;
                return true;
            }
            let Some(discard) = row.get::<_, Option<&str>>("discard") else { return false };
            let discard: Discard = serde_json::from_str(discard).expect("the query builds this object");
            if are_named {
                decisions.named.push(discard);
                return false;
            }
            if discard.is_revived {
                return false;
            }
            let cells: Option<Vec<_>> = row.get("cells");
            let routes = routes_of
                .as_mut()
                .zip(cells)
                .map(|(routes_of, cells)| routes_of(&OutboxRow::of_cells(outbox, &cells)));
            let messages = discard.earlier_messages(&routes.unwrap_or_default());
            if messages == 0 {
                decisions.discarded += 1;
            } else {
                limits.push((index, messages));
            }
            messages == 0
        };
        plan.remove_if(admin, WHAT, read, is_unwanted, on_progress).await?;
        plan.message_limits.extend(limits);
        Ok(decisions)
    }

    /// The number of discarded events that are sent because they are named.
    pub(crate) fn named(&self) -> usize {
        self.named.len()
    }

    /// Records that the replay `id` has sent the named events. Returns false if the schema or the role does not allow that.
    pub(crate) async fn revive(
        &self,
        admin: &Admin,
        slot: &str,
        to: ReplayTo<'_>,
        id: i64,
    ) -> Result<bool, Error> {
        if self.named.is_empty() || !self.may_revive {
            return Ok(self.named.is_empty());
        }
        let (lsns, indexes): (Vec<_>, Vec<_>) =
            self.named.iter().map(|it| (&it.commit_lsn, it.index)).unzip();
        let parameters: [Parameter<'_>; 5] = [
            (&slot, Type::TEXT),
            (&key(to), Type::TEXT),
            (&id, Type::INT8),
            (&lsns, Type::TEXT_ARRAY),
            (&indexes, Type::INT8_ARRAY),
        ];
        admin
            .query_within("record the revived events", Operation::Operate, SCAN_TIMEOUT, REVIVE, &parameters)
            .await?;
        Ok(true)
    }
}

/// The columns that describe the decisions about the row `o`. `records` comes from [`Records::of_row`].
///
/// Events that the application has cancelled do not count, because each copy is checked before it is sent. The relay may not
/// have marked their rows yet, so excluding them would make the counts depend on its progress.
fn select_list(records: &str, is_revived: &str, cells: &str) -> String {
    let discards = format!("{records} and {IS_DECISION} and q.state = {Discarded}");
    format!(
        "(select every(q.state = {Cancelled}) {records} and {IS_DECISION}
            and (q.state = {Discarded} or q.changed_by is not null)) as is_cancelled,
         (select json_build_object('commit_lsn', q.commit_lsn, 'index', q.index, 'route', array[q.exchange, q.routing_key],
            'messages', case when q.body is not null then 1 + coalesce(json_array_length(q.further), 0) end,
            'is_revived', {is_revived})::text
          {discards} order by q.commit_lsn desc, q.index desc limit 1) as discard,
         case when exists (select {discards}) then {cells} end as cells"
    )
}

/// An SQL condition that holds if `--id` has sent the event of `q` to its own route or to this destination, and that copy has
/// not been discarded in turn.
fn is_revived(to: ReplayTo<'_>) -> String {
    format!(
        "exists (select from jsonb_each_text(q.revived) r where r.key in ({}, {}) and not exists (
           select from (select * from postrider.quarantine where outbox_id = q.outbox_id offset 0) c
           where c.slot = q.slot and c.replay_id = r.value::bigint and c.state = {Discarded}))",
        literal(&key(ReplayTo::OwnRoute)),
        literal(&key(to))
    )
}

/// The name of a destination in the column `revived`.
fn key(to: ReplayTo<'_>) -> String {
    match to {
        ReplayTo::OwnRoute => "route".to_owned(),
        ReplayTo::Exchange(name) => format!("exchange {name}"),
        ReplayTo::Queue(name) => format!("queue {name}"),
    }
}

/// Removes the cancelled events, and the discarded ones unless they `are_named`.
pub(crate) async fn apply_decisions(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    plan: &mut ReplayPlan,
    to: ReplayTo<'_>,
    are_named: bool,
) -> anyhow::Result<Decisions> {
    let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) });
    let mut routes = |row: &OutboxRow| {
        let event = mapper.map(row, Position::default(), 0).ok().flatten();
        let routes = event.iter().flat_map(messages_of).map(route_of);
        routes.map(|(exchange, key)| (exchange.map(str::to_owned), key.map(str::to_owned))).collect()
    };
    let routes: Option<RoutesOf<'_>> = if config.routes.is_empty() { None } else { Some(&mut routes) };
    let mut progress = Progress::begin("events checked for decisions", plan.len() as u64);
    Ok(Decisions::apply(admin, target, plan, to, are_named, routes, &mut |done| progress.set_done(done))
        .await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_messages_before_the_discarded_one_are_sent() {
        let route = |key: &str| (Some("shop".to_owned()), Some(key.to_owned()));
        let earlier = |key, messages, keys: &[&str]| {
            let discard = Discard {
                commit_lsn: String::new(),
                index: 0,
                route: route(key),
                messages,
                is_revived: false,
            };
            discard.earlier_messages(&keys.iter().map(|key| route(key)).collect::<Vec<_>>())
        };
        assert_eq!(earlier("b", None, &["a", "b", "c"]), 1);
        assert_eq!(earlier("a", Some(1), &["a", "a"]), 1);
        assert_eq!(earlier("a", None, &["a", "a"]), 0);
        assert_eq!(earlier("a", Some(1), &["a", "added later"]), 0);
        assert_eq!(earlier("corrected", Some(1), &["a", "b"]), 0);
    }
}
