//! What the recorded life cycles mean for a relay's session, and what they mean for an operator.

use postrider_relay::{FollowedTable, RelationName, TableRoute};

use super::Listed;
use super::life_cycle::{Entry, Route, State};
use crate::connect::admin::Admin;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::coverage::gap::GapCause;
use crate::preflight::inspect::Inspection;
use crate::preflight::run::inspect;
use crate::preflight::source_kind::Source;
use crate::sql::quote::comma_list;
use crate::sql::target::{RelayTarget, TableName};

/// What a session must know about the tables that its configuration does not list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unlisted {
    /// The added tables that a relay with a slot is to read as well.
    offered: Vec<TableName>,
    routes: Vec<TableRoute>,
}

impl Unlisted {
    /// Reads the entries of the tables that are not `listed`.
    pub fn of(inspection: &Inspection, listed: &Listed) -> Self {
        let mut unlisted = Self::default();
        for (name, entry) in entries(inspection).filter(|(name, _)| listed.get(name).is_none()) {
            let Ok(table) = name.parse::<TableName>() else { continue };
            if let Some(Route { exchange, routing_key }) =
                entry.route.as_ref().filter(|route| **route != Route::default())
            {
                let template = |text: &Option<String>| text.as_ref()?.parse().ok();
                unlisted.routes.push(TableRoute {
                    table: RelationName::new(&table.schema, &table.table),
                    exchange: template(exchange),
                    routing_key: template(routing_key),
                });
            }
            if inspection.source().kind() == Source::Wal && entry.is_offered_to(&listed.mapping) {
                unlisted.offered.push(table);
            }
        }
        unlisted
    }

    /// Whether a session that began with these tables must end. A session with a slot meets no events of a further table
    /// until that is offered to it, so a new route alone does not concern it.
    pub fn is_outdated(&self, inspection: &Inspection, listed: &Listed) -> bool {
        let mut current = Self::of(inspection, listed);
        if inspection.source().kind() == Source::Wal {
            let is_offered = |route: &TableRoute| self.offered.contains(&table_name(&route.table));
            let is_known = |route: &TableRoute| self.routes.iter().any(|known| known.table == route.table);
            current.routes.retain(|route| is_offered(route) || is_known(route));
        }
        current != *self
    }

    /// The recorded routes of these tables.
    pub fn routes(&self) -> &[TableRoute] {
        &self.routes
    }

    /// Returns the target with the added tables. If one of them cannot be read, for example because its migration was
    /// undone, the target stays as it is.
    pub async fn extend(&self, admin: &Admin, target: &RelayTarget) -> Result<RelayTarget, Error> {
        if self.offered.is_empty() {
            return Ok(target.clone());
        }
        let extended = target.with_tables([target.tables(), &self.offered].concat());
        let inspection = inspect(admin, &extended).await?;
        if let Err(problem) = inspection.check(&extended).and(inspection.check_columns(&extended)) {
            tracing::warn!("the tables that init has added are not read: {}", problem.what);
            return Ok(target.clone());
        }
        tracing::info!("this relay also reads the tables that init has added: {}", comma_list(&self.offered));
        Ok(extended)
    }

    /// The tables of a polling session. One that is not listed goes by the name under which its route is recorded.
    pub fn polled_tables(&self, inspection: &Inspection, target: &RelayTarget) -> Vec<FollowedTable> {
        let routed = self.routes.iter().map(|route| table_name(&route.table));
        let known = target.with_tables(target.tables().iter().cloned().chain(routed).collect());
        inspection.poller().map_or_default(|poller| poller.followed_tables(&known))
    }
}

fn table_name(RelationName { schema, name }: &RelationName) -> TableName {
    TableName { schema: schema.to_string(), table: name.to_string() }
}

/// The tables that a backfill session must recognize besides the listed ones, because a gap has their rows.
pub fn backfill_tables(inspection: &Inspection) -> Vec<FollowedTable> {
    let follow = |oid, table: Option<String>| {
        let TableName { schema, table } = table?.parse().ok()?;
        Some(FollowedTable { oid, name: RelationName::new(&schema, &table), until: None })
    };
    let is_listed = |oid: &u32| inspection.coverage.as_ref().is_some_and(|coverage| coverage.contains(*oid));
    let gaps = inspection.recoverable_gaps().into_iter();
    gaps.filter_map(|gap| follow(gap.relation.filter(|oid| !is_listed(oid))?, gap.table)).collect()
}

/// The tables that `init` has added and whose rows the relay passes over.
pub fn neglected(inspection: &Inspection) -> Vec<String> {
    entries(inspection).filter(|(_, entry)| entry.is_neglected()).map(|(name, _)| name.clone()).collect()
}

/// Describes the tables whose events the running relay does not send as `init` intended.
pub fn warnings(inspection: &Inspection, target: &RelayTarget) -> Vec<FatalProblem> {
    not_read(inspection, target).into_iter().chain(polled_with_other_settings(inspection)).collect()
}

/// Fails if a table has a growing gap. No command can close that gap until the table is read again or removed.
pub fn check_all_are_read(inspection: &Inspection, target: &RelayTarget) -> Result<(), FatalProblem> {
    not_read(inspection, target).filter(|_| has_growing_gap(inspection)).map_or(Ok(()), Err)
}

fn has_growing_gap(inspection: &Inspection) -> bool {
    inspection.gaps().iter().any(|gap| gap.cause == GapCause::TableAdded && gap.to.is_none())
}

fn not_read(inspection: &Inspection, target: &RelayTarget) -> Option<FatalProblem> {
    let tables = comma_list(neglected(inspection));
    if tables.is_empty() {
        return None;
    }
    let what = format!("the relay {} does not read {tables}, which init has added", target.slot());
    let consequence = if has_growing_gap(inspection) {
        "because its events are a gap, which postrider recover can send afterwards if their rows are kept"
    } else {
        "or those events will be a gap"
    };
    let why = format!(
        "the application must not write to {tables} until a relay that lists it in outbox.table has taken over, \
         {consequence}; if the table is to go, postrider init with a configuration that omits it completes the removal"
    );
    Some(FatalProblem::new(Reason::NoTable, what, why))
}

fn polled_with_other_settings(inspection: &Inspection) -> Option<FatalProblem> {
    let (poller, recorded) =
        (inspection.poller()?, inspection.coverage.as_ref()?.life_cycles.mapping.as_deref());
    let mapping = if poller.leased {
        // An earlier release does not record its mapping, and ignores the recorded routes.
        recorded.filter(|_| poller.relay_version.as_deref() == Some(env!("CARGO_PKG_VERSION")))
    } else {
        // The relay gives up its lease for a moment when `init` changes a route.
        Some(recorded?)
    };
    let differs = |entry: &Entry| {
        entry.state == State::Added
            && !entry.is_neglected()
            && !mapping.is_some_and(|mapping| entry.is_offered_to(mapping))
    };
    let tables = comma_list(entries(inspection).filter(|(_, entry)| differs(entry)).map(|(name, _)| name));
    let what = format!("the relay sends the events of {tables} with its own settings");
    let why = "if they need other columns, routes or formats, the application must not write them until a relay that lists \
        their table has taken over";
    (!tables.is_empty()).then(|| FatalProblem::new(Reason::NoTable, what, why))
}

fn entries(inspection: &Inspection) -> impl Iterator<Item = (&String, &Entry)> {
    inspection.coverage.iter().flat_map(|coverage| &coverage.life_cycles.tables)
}
