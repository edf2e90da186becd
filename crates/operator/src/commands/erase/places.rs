//! Finds the places that have received payloads and that the configuration does not name.

use postrider_config::Config;
use postrider_lookup::events::EventFilter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::tables::payloads::{self, PayloadTable};
use postrider_postgres::quarantine::view::SCAN_TIMEOUT;
use postrider_postgres::sql::quote::quoted;
use postrider_postgres::{Admin, Error, FatalProblem, RelayTarget, TableName, consumers, source};
use serde::Serialize;

use super::arguments::Erase;
use super::queries::scope::Scope;

/// A place that may still have the payloads. Its fields are the keys of `--json`.
#[derive(Debug, Serialize)]
pub(super) struct Unreached {
    /// Its name for `--except`.
    pub(super) place: String,
    /// The cause and the next step.
    pub(super) reason: String,
}

/// The recorded archives and former outbox tables.
#[derive(Default)]
pub(super) struct FormerTables {
    /// Those that are erased together with the outbox.
    pub(super) erasable: Vec<Outbox>,
    pub(super) unreached: Vec<Unreached>,
}

impl FormerTables {
    pub(super) async fn read(
        admin: &Admin,
        config: &Config,
        target: &RelayTarget,
        scope: &Scope,
        filter: &EventFilter,
        args: &Erase,
    ) -> Result<Self, Error> {
        let (mut found, archive) = (Self::default(), target.archive.as_ref());
        for table in payloads::unconfigured(admin, target.slot(), &config.outbox.table, archive).await? {
            let place = table.name.to_string();
            if args.except.contains(&place) || args.filter.table.is_some() && !table.is_archive {
                continue;
            }
            let obstacle = obstacle(admin, &table, scope, filter);
            let reason = match (search(admin, target, &table.name, filter).await, obstacle) {
                (Ok((outbox, _)), None) => {
                    found.erasable.push(outbox);
                    continue;
                }
                (Ok((_, false)), Some(_)) => continue,
                (Ok((_, true)), Some(obstacle)) => format!("it has matching rows, but {obstacle}"),
                (Err(_), Some(obstacle)) if !table.may_delete => obstacle,
                (Err(error), _) => format!(
                    "it cannot be searched with this configuration, so delete its rows yourself: {}",
                    error.description_and_fix().0
                ),
            };
            found.unreached.push(Unreached { place, reason });
        }
        Ok(found)
    }
}

/// Why the matching rows of a table must not or cannot be deleted.
fn obstacle(admin: &Admin, table: &PayloadTable, scope: &Scope, filter: &EventFilter) -> Option<String> {
    let PayloadTable { name, .. } = table;
    if !table.may_delete {
        let role = quoted(&admin.server().user);
        return Some(format!(
            "role {role} may not erase there; run: grant usage on schema {} to {role}; grant select, delete on {name} to {role}",
            quoted(&name.schema)
        ));
    }
    let obstacle = if scope.is_read(name) || table.has_configured_partition {
        "a relay still reads it; erase with a configuration that lists it"
    } else if !table.is_own {
        "it is the archive of another relay; erase with that relay's configuration"
    } else if !table.is_archive && Scope::has_local_ids(filter) {
        "the same ids may name other events there; use --aggregate, or delete the rows yourself"
    } else {
        return None;
    };
    Some(obstacle.to_owned())
}

/// Describes a table with the configured columns, and returns whether it has a matching row.
async fn search(
    admin: &Admin,
    target: &RelayTarget,
    name: &TableName,
    filter: &EventFilter,
) -> Result<(Outbox, bool), Error> {
    let (what, columns) = ("look for the events", &target.mapping);
    let outbox = source::outbox(admin, name, columns).await?;
    let outbox = outbox.ok_or_else(|| FatalProblem::no_table(name, "it was just dropped or renamed"))?;
    filter.check(&outbox).and(filter.check_ids(&outbox))?;
    let statement =
        format!("select from {} o where {} limit 1", outbox.from(), filter.condition(&outbox, columns));
    source::create_helper_functions(admin, what, &statement).await?;
    let rows = admin.query_within(what, Operation::Operate, SCAN_TIMEOUT, &statement, &[]).await?;
    Ok((outbox, !rows.is_empty()))
}

/// The consumers of the outbox's other relays. Only the configuration of such a relay has the address of their inboxes.
pub(super) async fn foreign_consumers(
    admin: &Admin,
    slot: &str,
    scope: &Scope,
) -> Result<Vec<Unreached>, Error> {
    let others: Vec<_> = scope.slots().into_iter().filter(|other| other != slot).collect();
    let describe = |consumers::Foreign { slot, name, .. }| Unreached {
        place: format!("consumer:{slot}/{name}"),
        reason: format!("it belongs to the relay {slot}; erase with that relay's configuration too"),
    };
    Ok(consumers::foreign(admin, &others).await?.into_iter().map(describe).collect())
}
