//! Compares a configuration with the relays that the database records, so that a command stays within its own outbox.
//!
//! Several services can share the schema `postrider`. Only `postgres.slot` tells their relays apart, and it has a default.

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::checks::name_after;
use crate::preflight::coverage::table_array;
use crate::preflight::schema_version::INIT;
use crate::preflight::source_kind::has_own_table;
use crate::sql::quote::{comma_list, literal, quoted};
use crate::sql::target::{RelayTarget, TableName};

/// What a command is about to do. This decides whether a mismatch is a warning or an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// It changes nothing, and does not depend on the outbox tables.
    Read,
    /// It changes nothing, but its answer must cover all outbox tables.
    ReadTables,
    /// It changes the relay's slot or stored events, and does not depend on the outbox tables.
    ChangeRelay,
    /// It deletes rows of the configured tables, or passes them to the relay.
    UseTables,
    /// It makes the relay read the configured tables.
    SetUp,
}

/// A row of `postrider.relay`, compared with the configured tables.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts, each a column of the query")]
pub struct RecordedRelay {
    /// The name of its slot, which also identifies a polling relay.
    pub slot: String,
    /// Its publication, if that exists.
    pub publication: Option<String>,
    /// The configured tables that it reads.
    pub listed: Vec<TableName>,
    /// The other existing tables that it reads.
    pub unlisted: Vec<TableName>,
    /// The tables of its outbox that the configuration lacks. A table that `init` has removed is not among them.
    pub omitted: Vec<TableName>,
    /// Whether anything is known about its tables.
    pub has_tables: bool,
    /// Whether its publication names a configured table.
    publishes_configured: bool,
    /// Whether its publication is FOR ALL TABLES.
    publishes_all: bool,
    polls: bool,
    /// Whether a process has its slot. The lease is looked up only where it decides a fix.
    is_active: bool,
}

/// All relays of the database, in the order of their names.
#[derive(Debug, Default)]
pub struct RecordedRelays {
    /// One entry for each recorded relay.
    pub relays: Vec<RecordedRelay>,
    /// Whether at least one configured table exists.
    configured_exists: bool,
}

/// Returns a warning for each setting that differs from the database's record. Fails if `postgres.slot` names the relay of
/// another outbox, and the command would misroute or lose its events, or if the command would overlook one of the relay's tables.
pub async fn check_configuration(
    admin: &Admin,
    target: &RelayTarget,
    intent: Intent,
) -> Result<Vec<FatalProblem>, Error> {
    match RecordedRelays::read(admin, target).await {
        // A command that needs `postrider.relay` reports a missing privilege or column itself, with the right fix.
        Err(Error::Stop(_)) => Ok(Vec::new()),
        recorded => Ok(recorded?.compare(target, intent)?),
    }
}

impl RecordedRelays {
    /// Reads the records. A database that is not set up has none.
    pub async fn read(admin: &Admin, target: &RelayTarget) -> Result<Self, Error> {
        if !has_own_table(admin, "relay").await? {
            return Ok(Self::default());
        }
        let (what, statement) = ("read the recorded relays", include_str!("recorded_relays/tables.sql"));
        let tables: Vec<_> = target.tables().iter().map(ToString::to_string).collect();
        let rows = admin
            .query_within(what, Operation::Operate, QUERY_TIMEOUT, statement, &[(&tables, Type::TEXT_ARRAY)])
            .await?;
        let names = |row: &Row, column: &str| {
            row.get::<_, Vec<&str>>(column).iter().filter_map(|name| name.parse().ok()).collect()
        };
        let relay = |row: &Row| RecordedRelay {
            slot: row.get("slot"),
            publication: row.get("publication"),
            listed: names(row, "listed"),
            unlisted: names(row, "unlisted"),
            omitted: names(row, "omitted"),
            has_tables: row.get("has_tables"),
            publishes_configured: row.get("publishes_configured"),
            publishes_all: row.get("publishes_all"),
            polls: row.get("polls"),
            is_active: row.get("has_active_slot"),
        };
        let mut relays: Vec<RecordedRelay> = rows.iter().map(relay).collect();
        let is_moving = |relay: &&mut RecordedRelay| {
            relay.slot == target.slot()
                && relay.polls
                && relay.listed.is_empty()
                && !relay.unlisted.is_empty()
        };
        if let Some(relay) = relays.iter_mut().find(is_moving) {
            let is_leased = "select where postrider.polling_status($1) -> 'leased' = 'true'";
            relay.is_active =
                admin.exists(what, Operation::Operate, is_leased, &[target.slot()]).await.unwrap_or(true);
        }
        Ok(Self { relays, configured_exists: rows.first().is_some_and(|row| row.get("configured_exists")) })
    }

    /// The names of the relays other than `slot` that read a configured table.
    pub fn other_readers(&self, slot: &str) -> Vec<String> {
        self.readers().map(|relay| relay.slot.clone()).filter(|name| name != slot).collect()
    }

    /// The relays that read a configured table.
    fn readers(&self) -> impl Iterator<Item = &RecordedRelay> {
        self.relays.iter().filter(|relay| !relay.listed.is_empty())
    }

    /// See [`check_configuration`].
    pub(crate) fn compare(
        &self,
        target: &RelayTarget,
        intent: Intent,
    ) -> Result<Vec<FatalProblem>, FatalProblem> {
        let Some(relay) = self.relays.iter().find(|relay| relay.slot == target.slot()) else {
            return Ok(Vec::from_iter((!self.relays.is_empty()).then(|| self.unknown_slot(target, intent))));
        };
        if self.must_refuse(relay, target, intent) {
            return Err(self.other_outbox(relay, target));
        }
        if matches!(intent, Intent::ReadTables | Intent::UseTables) && !relay.omitted.is_empty() {
            return Err(omitted_tables(relay, target));
        }
        Ok(unlisted_tables(relay).into_iter().chain(other_publication(relay, target)).collect())
    }

    fn must_refuse(&self, relay: &RecordedRelay, target: &RelayTarget, intent: Intent) -> bool {
        let is_default = target.tables() == [TableName::default_outbox()];
        // `init` creates the standard table. Any other missing table has an error of its own.
        if !relay.listed.is_empty() || relay.unlisted.is_empty() || !(self.configured_exists || is_default) {
            return false;
        }
        let has_reader = self.readers().next().is_some();
        match intent {
            Intent::Read | Intent::ReadTables => false,
            // An operator may leave out the [outbox] section for these commands.
            Intent::ChangeRelay => has_reader || !is_default,
            Intent::UseTables => true,
            // An outbox is moved by adding its new table to the relay's publication.
            Intent::SetUp => {
                has_reader || !relay.publishes_configured || other_publication(relay, target).is_some()
            }
        }
    }

    fn unknown_slot(&self, target: &RelayTarget, intent: Intent) -> FatalProblem {
        let what = format!("postgres.slot is {}, but this database has no relay of that name", target.slot());
        let readers = comma_list(self.readers().map(|relay| &relay.slot));
        let others = if readers.is_empty() {
            format!(
                "its relays ({}) read other tables",
                comma_list(self.relays.iter().map(|relay| &relay.slot))
            )
        } else {
            format!("the configured outbox is already read by {readers}")
        };
        let consequence = if intent == Intent::SetUp {
            "init sets up an additional relay under this name, and events accumulate for it until it runs"
        } else {
            "the result may therefore be empty or incomplete"
        };
        let why = format!("{others}; {consequence}; if you mean an existing relay, use its configuration");
        FatalProblem::new(Reason::SlotUnrecorded, what, why)
    }

    fn other_outbox(&self, relay: &RecordedRelay, target: &RelayTarget) -> FatalProblem {
        let what = format!(
            "postgres.slot names the relay {}, which reads {}, but outbox.table is {}",
            relay.slot,
            comma_list(&relay.unlisted),
            comma_list(target.tables())
        );
        let reader = self.readers().next();
        let slot = reader.map_or_else(|| self.free_name(&target.tables()[0]), |reader| reader.slot.clone());
        let publication = reader.map_or(Some(&slot), |reader| reader.publication.as_ref());
        let moving = moving_statement(relay, target).filter(|_| reader.is_none());
        // A plain `init` leaves such a relay behind. Its slot would retain WAL forever beside a second one.
        let is_left_over = relay.unlisted == [TableName::default_outbox()] && !relay.is_active;
        let move_step = match moving {
            Some(statement) if is_left_over => {
                let why = format!(
                    "to move the outbox, run the fix; but if another service still writes to postrider.outbox, set \
                     postgres.slot and postgres.publication to {slot:?} instead, which gives you a second relay"
                );
                return FatalProblem::new(Reason::NoTable, what, why).fixes([statement, INIT.to_owned()]);
            }
            Some(statement) => format!("run `{statement}`, or first list both tables,"),
            None => "first list both tables".to_owned(),
        };
        let why = format!(
            "to move the outbox, {move_step} and run postrider init; if you mean that relay, correct outbox.table; a \
             separate outbox needs the fix, because two that share a relay would misroute or lose events"
        );
        FatalProblem::new(Reason::NoTable, what, why)
            .fix(format!("set postgres.slot = {slot:?}"))
            .fixes(publication.map(|name| format!("set postgres.publication = {name:?}")))
    }

    fn free_name(&self, table: &TableName) -> String {
        name_after(&format!("{}_{}", table.schema, table.table), |name| {
            self.relays.iter().any(|relay| relay.slot == name)
        })
    }
}

/// The statement after which `init` accepts the configured tables for this relay, if there is one.
fn moving_statement(relay: &RecordedRelay, target: &RelayTarget) -> Option<String> {
    if relay.polls {
        return Some(format!(
            "select postrider.start_polling({}, {})",
            literal(&relay.slot),
            table_array(target)
        ));
    }
    let is_possible = relay.publication.as_deref() == Some(target.publication())
        && !relay.publishes_all
        && !relay.publishes_configured;
    is_possible.then(|| {
        format!(
            "alter publication {} add table {}",
            quoted(target.publication()),
            comma_list(target.tables())
        )
    })
}

fn omitted_tables(relay: &RecordedRelay, target: &RelayTarget) -> FatalProblem {
    let what = format!(
        "the relay {} also has {}, which outbox.table does not list",
        relay.slot,
        comma_list(&relay.omitted)
    );
    let why = "the command would overlook those events; use the relay's configuration, and --table to select one table; if a table \
        is being removed, first run postrider init with the configuration that omits it";
    // If the relay reads no configured table, the configuration may be that of another service.
    let all = relay.listed.first().map(|_| comma_list(target.tables().iter().chain(&relay.omitted)));
    FatalProblem::new(Reason::NoTable, what, why).fixes(all.map(|all| format!("set outbox.table = {all:?}")))
}

fn unlisted_tables(relay: &RecordedRelay) -> Option<FatalProblem> {
    let what = format!(
        "the relay {} reads {}, which outbox.table does not list",
        relay.slot,
        comma_list(&relay.unlisted)
    );
    let last_step =
        if relay.polls { "you drop its polling trigger" } else { "a relay starts with this configuration" };
    let why = format!(
        "that is expected while you remove a table, until {last_step}; if it belongs to another service, choose another \
         name in postgres.slot, and otherwise correct outbox.table"
    );
    (!relay.unlisted.is_empty()).then(|| FatalProblem::new(Reason::NoTable, what, why))
}

fn other_publication(relay: &RecordedRelay, target: &RelayTarget) -> Option<FatalProblem> {
    let recorded = relay.publication.as_ref().filter(|name| *name != target.publication())?;
    let what = format!(
        "postgres.publication is {}, but the relay {} was set up with {}",
        quoted(target.publication()),
        relay.slot,
        quoted(recorded)
    );
    let why =
        "correct the setting, unless you want to replace the publication, which needs postrider recover";
    Some(FatalProblem::new(Reason::PublicationReplaced, what, why))
}

#[cfg(test)]
mod tests {
    use super::Intent::{ChangeRelay, Read, SetUp, UseTables};
    use super::*;

    fn tables(name: &str) -> Vec<TableName> {
        vec![name.parse().expect("a table name")]
    }

    /// The intents that are refused if `postgres.slot` is `a` and `outbox.table` is `table`.
    fn refused(table: &str, relays: &[&RecordedRelay]) -> Vec<Intent> {
        let target = RelayTarget::new("a", "p", tables(table)).expect("valid names");
        let recorded =
            RecordedRelays { relays: relays.iter().copied().cloned().collect(), configured_exists: true };
        let is_refused = |intent: &Intent| {
            recorded.compare(&target, *intent).inspect(|warnings| assert!(!warnings.is_empty())).is_err()
        };
        [Read, ChangeRelay, UseTables, SetUp].into_iter().filter(is_refused).collect()
    }

    #[test]
    fn a_mismatch_is_refused_only_if_it_could_harm_another_outbox() {
        let other = RecordedRelay { slot: "a".into(), unlisted: tables("s.a"), ..RecordedRelay::default() };
        let reader = RecordedRelay { slot: "b".into(), listed: tables("s.b"), ..RecordedRelay::default() };
        let moving = RecordedRelay { publishes_configured: true, ..other.clone() };
        let both = RecordedRelay { listed: tables("s.b"), ..other.clone() };
        assert_eq!(refused("s.b", &[&other]), [ChangeRelay, UseTables, SetUp]);
        assert_eq!(refused("postrider.outbox", &[&other]), [UseTables, SetUp]);
        assert_eq!(refused("s.b", &[&moving]), [ChangeRelay, UseTables]);
        assert_eq!(refused("s.b", &[&moving, &reader]), [ChangeRelay, UseTables, SetUp]);
        assert_eq!(refused("s.b", &[&both]), []);
        assert_eq!(refused("s.b", &[&reader]), []);
    }
}
