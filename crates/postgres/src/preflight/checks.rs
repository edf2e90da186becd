//! Whether a relay may read the slot: every stop of the contract, decided from one [`Inspection`].
//!
//! Pure: no IO, no clock. The order is that of creation (schema, tables, publication, slot), so
//! that the first stop's cure is the first thing to mend.

use crate::connect::privileges;
use crate::error::{FatalProblem, Reason};
use crate::preflight::cloud;
use crate::preflight::inspect::{Inspection, SlotFacts, TableFacts};
use crate::schema;
use crate::target::{RelayTarget, TableName, Uuids, quoted};

pub(crate) const INIT: &str = "postrider init";
pub(crate) const SLOT_CREATE: &str = "postrider slot create";
pub(crate) const RECOVER: &str = "postrider recover";

impl Inspection {
    /// Whether a relay may read the slot. An `Err` is a state that waiting does not mend.
    pub fn check(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        self.check_wal_level()?;
        for (table, is_there) in [("relay", self.schema), ("quarantine", self.quarantine.is_some())] {
            if !is_there {
                return Err(fatal(
                    Reason::NoSchema,
                    &format!("the table postrider.{table} does not exist"),
                    "the schema postrider is not complete; init creates what is missing",
                    &[INIT],
                ));
            }
        }
        self.check_tables(target)?;
        self.check_publication(target)?;
        let slot = self.check_slot(target)?;
        self.check_slot_identity(target, slot)
    }

    /// Whether who asks may do what a relay does; an operator, who only looks, need not.
    pub fn check_privileges(&self) -> Result<(), FatalProblem> {
        if self.quarantine.as_ref().is_none_or(|quarantine| quarantine.granted) {
            return Ok(());
        }
        let role = quoted(&self.role);
        Err(fatal_problem(
            Reason::Rights,
            format!("role {role} lacks a right on postrider.quarantine"),
            "what cannot be delivered is kept there, and nothing is passed over that is not kept",
            privileges::grants(&role),
        ))
    }

    /// Whether the tables have the columns that events are made from; for a relay that starts. While it runs, events
    /// that lack one go to the quarantine instead.
    pub fn check_columns(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        if target.has_further() && self.quarantine.as_ref().is_some_and(|quarantine| !quarantine.further) {
            return Err(fatal(
                Reason::NoSchema,
                "the table postrider.quarantine has no column \"further\"",
                "an earlier version made it, and the messages of a [[route]] are kept there; init adds the column",
                &[INIT],
            ));
        }
        self.check_generated_columns(target)?;
        for (name, table) in target.tables().iter().zip(&self.tables).filter(|(_, table)| table.exists) {
            let missing: Vec<&String> =
                target.columns().iter().filter(|column| !table.columns.contains(column)).collect();
            if missing.is_empty() {
                continue;
            }
            let names: Vec<String> = missing.iter().map(|column| format!("{column:?}")).collect();
            let ways = match target.layout() {
                Some(layout) => format!(
                    "{layout} expects it: choose the preset of this table (none for Postrider's own), or name the right \
                     column in the section outbox of the configuration"
                ),
                None => "name the right one in the section outbox of the configuration (or choose outbox.preset), give it \
                         a default there (outbox.defaults), or add the column"
                    .to_owned(),
            };
            return Err(fatal_problem(
                Reason::MissingColumn,
                format!("the table {name} has no column {}", names.join(", nor ")),
                &format!(
                    "no event can be made from its rows without; it has {}: {ways}",
                    table.columns.join(", ")
                ),
                missing.iter().filter_map(|column| schema::add_column(target, name, column)).collect(),
            ));
        }
        self.check_payload_type(target)?;
        self.check_id_type(target)
    }

    /// Whether the payload is not the number of a large object, whose content is in no row (PostgreSQL manual, "Large
    /// Objects").
    pub(crate) fn check_payload_type(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let column = target.payload();
        let mut tables = target.tables().iter().zip(&self.tables);
        let Some((name, _)) = tables.find(|(_, table)| table.large_objects.contains(column)) else {
            return Ok(());
        };
        let bare = quoted(column);
        Err(fatal_problem(
            Reason::MissingColumn,
            format!("the column {column:?} of the table {name} holds numbers of large objects"),
            "their content is not in the row, and is never sent to a slot: the column has to be of type bytea, also for \
             the application that writes it (@Lob in Hibernate makes large objects)",
            vec![format!("alter table {name} alter column {bare} type bytea using lo_get({bare})")],
        ))
    }

    /// Whether ids can be UUIDs where consumers need them. A number could be made one, but then a consumer knows an
    /// event by an id that its table has not: somebody has to want that.
    pub(crate) fn check_id_type(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let Some(Uuids { column, wanted_by }) = target.uuids() else { return Ok(()) };
        let mut tables = target.tables().iter().zip(&self.tables);
        let Some((name, _)) = tables.find(|(_, table)| table.numbers.contains(column)) else { return Ok(()) };
        Err(fatal_problem(
            Reason::MissingColumn,
            format!(
                "the ids of {wanted_by} are GUIDs, and the column {column:?} of the table {name} holds numbers"
            ),
            "choose one of two ways: message.id = \"{id|uuid}\" in the configuration makes a GUID from each number, \
             always the same one, beside that preset; or give the table a column of type uuid (`default gen_random_uuid()`), and name it in \
             outbox.id",
            Vec::new(),
        ))
    }

    /// Whether none of them is generated and has its value in the table only (PostgreSQL manual, "Generated Column
    /// Replication").
    pub(crate) fn check_generated_columns(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        for (name, table) in target.tables().iter().zip(&self.tables) {
            if let Some(column) = target.columns().iter().find(|column| table.unpublished.contains(column)) {
                return Err(self.generated_column(target, name, column));
            }
        }
        Ok(())
    }

    fn generated_column(&self, target: &RelayTarget, table: &TableName, column: &str) -> FatalProblem {
        let (why, cure) = match self.publication.as_ref().and_then(|publication| publication.generated) {
            None => (
                "PostgreSQL sends generated columns from version 18 on; make it an ordinary column, which the \
                 application or a trigger fills from then on",
                Some(format!("alter table {table} alter column {} drop expression", quoted(column))),
            ),
            Some(false) => (
                "the publication does not send generated columns, and no event can be made without",
                Some(format!(
                    "alter publication {} set (publish_generated_columns = stored)",
                    quoted(target.publication())
                )),
            ),
            Some(true) => {
                ("it is virtual, and only stored ones are sent: create it again as a stored one", None)
            }
        };
        let what = format!("the column {column:?} of the table {table} is generated and is not sent");
        fatal_problem(Reason::MissingColumn, what, why, cure.into_iter().collect())
    }

    fn check_wal_level(&self) -> Result<(), FatalProblem> {
        if self.wal_level == "logical" {
            return Ok(());
        }
        let mut cure = vec![cloud::decode(self.provider)];
        if self.slot.is_none() {
            cure.push(INIT);
        }
        Err(fatal(
            Reason::WalLevel,
            &format!("wal_level is {}", self.wal_level),
            "a slot needs wal_level = logical; the setting takes effect when the server is restarted, \
             so restart it after the first step",
            &cure,
        ))
    }

    pub(crate) fn check_tables(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let mut tables = target.tables().iter().zip(&self.tables);
        tables.try_for_each(|(name, table)| self.check_table(target, name, table))
    }

    fn check_table(
        &self,
        target: &RelayTarget,
        name: &TableName,
        table: &TableFacts,
    ) -> Result<(), FatalProblem> {
        if let (false, Some(similar)) = (table.exists, &table.similar) {
            return Err(fatal_problem(
                Reason::NoTable,
                format!("the table {name} does not exist"),
                &format!(
                    "there is {similar}: as in SQL, capital letters count only within double quotes, and the schema is \
                     public if none is named"
                ),
                vec![format!("set outbox.table = '{similar}'")],
            ));
        }
        if let (false, Some(layout)) = (table.exists, target.layout()) {
            return Err(fatal_problem(
                Reason::NoTable,
                format!("the table {name} does not exist"),
                &format!(
                    "{layout} reads the table that its framework makes: let the application create it (or its \
                     migration), or name the table in outbox.table"
                ),
                Vec::new(),
            ));
        }
        if !table.exists {
            let mut cure = vec![schema::create_outbox(name)];
            if self.publication.is_some() && !table.covered {
                cure.push(add_table(target, name));
            }
            let why = "there is nothing to read events from; a table that is created again is not in the \
                       publication, and the events of the dropped one that were not read yet are lost; nobody but its \
                       owner may write into it until roles.sql, or your own grants, are run again";
            return Err(fatal_problem(
                Reason::NoTable,
                format!("the table {name} does not exist"),
                why,
                cure,
            ));
        }
        if !table.logged && !table.partitioned {
            return Err(fatal_problem(
                Reason::TableNotLogged,
                format!("the table {name} is unlogged or temporary"),
                "its rows are not in the WAL, so that no slot sees them; those that are in it now are not sent",
                vec![format!("alter table {name} set logged")],
            ));
        }
        Ok(())
    }

    fn check_publication(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let name = quoted(target.publication());
        let Some(publication) = &self.publication else {
            // A slot older than its publication cannot read what lies before it.
            let cure: &[&str] = if self.slot.is_some() { &[RECOVER] } else { &[INIT] };
            return Err(fatal_problem(
                Reason::NoPublication,
                format!("the publication {name} does not exist"),
                &format!(
                    "it says which tables the slot reads, and it must be older than the slot; {}",
                    self.loss()
                ),
                cure.iter().map(|&line| line.to_owned()).collect(),
            ));
        };
        if let Some(record) = &self.record
            && self.slot.is_some()
            && record.publication_oid != publication.oid
        {
            return Err(fatal_problem(
                Reason::PublicationReplaced,
                format!("the publication {name} was dropped and created again after the slot was created"),
                &format!(
                    "what was written while there was none cannot be read by this slot (PostgreSQL 17 and \
                     older fail for ever, 18 passes it over); {}",
                    self.loss()
                ),
                vec![RECOVER.to_owned()],
            ));
        }
        if !publication.insert {
            return Err(fatal_problem(
                Reason::PublicationWithoutInsert,
                format!("the publication {name} does not publish inserts"),
                "only an insert is an event; those made while it does not publish them are not sent, \
                 also not after mending; insert them again",
                vec![format!("alter publication {name} set (publish = 'insert')")],
            ));
        }
        for (table, facts) in target.tables().iter().zip(&self.tables) {
            if !facts.covered {
                return Err(fatal_problem(
                    Reason::PublicationWithoutTable,
                    format!("the publication {name} does not cover the table {table}"),
                    "rows inserted while it does not are not sent, also not after mending; insert them again",
                    vec![add_table(target, table)],
                ));
            }
            if facts.narrowed {
                return Err(fatal_problem(
                    Reason::PublicationNarrowed,
                    format!("the publication {name} has a row filter or a column list on the table {table}"),
                    "rows or columns that it hides are not sent, also not after mending; insert those rows again",
                    // In one transaction: between two, events would be passed over.
                    vec![format!(
                        "do $$ begin alter publication {name} drop table {table}; {}; end $$",
                        add_table(target, table)
                    )],
                ));
            }
            if facts.partitioned && !publication.via_root {
                return Err(fatal_problem(
                    Reason::PublicationByPartition,
                    format!("the publication {name} publishes {table} under the names of its partitions"),
                    "the relay knows the table by its own name only; rows inserted until this is mended \
                     are not sent",
                    vec![format!("alter publication {name} set (publish_via_partition_root = true)")],
                ));
            }
        }
        Ok(())
    }

    fn check_slot(&self, target: &RelayTarget) -> Result<&SlotFacts, FatalProblem> {
        let name = target.slot();
        let Some(slot) = &self.slot else {
            let (why, cure) = if self.record.is_some() {
                let why = "it was dropped, or the server was replaced by one that does not have it; a relay never creates \
                           a slot, because that would hide a gap: what was committed since is not sent by a new slot; \
                           the cure creates one and sends what is still in the outbox (postrider slot create does without)";
                (why, RECOVER)
            } else {
                (
                    "nothing holds events for the relay yet; events count from the creation of the slot",
                    SLOT_CREATE,
                )
            };
            return Err(fatal(Reason::NoSlot, &format!("the slot {name} does not exist"), why, &[cure]));
        };
        let invalid = slot.wal_status.as_deref() == Some("lost") || slot.conflicting == Some(true);
        if invalid || slot.invalidation_reason.is_some() {
            let reason = slot.invalidation_reason.as_deref().unwrap_or("max_slot_wal_keep_size");
            return Err(fatal_problem(
                Reason::SlotLost,
                format!("the slot {name} is lost ({reason})"),
                &format!("the server has removed the WAL that the slot still needed; {}", self.loss()),
                vec![RECOVER.to_owned()],
            ));
        }
        let wrong = match (slot.plugin.as_deref(), slot.database.as_deref()) {
            (None, _) | (_, None) => Some("a physical slot".to_owned()),
            (Some("pgoutput"), _) if slot.temporary => Some("a temporary slot".to_owned()),
            (Some("pgoutput"), Some(database)) if database == self.database => None,
            (Some("pgoutput"), Some(database)) => Some(format!("a slot of the database {database}")),
            (Some(plugin), _) => Some(format!("a slot of the plugin {plugin}")),
        };
        let free = free_name(&self.database, name);
        match wrong {
            None => Ok(slot),
            Some(kind) => Err(fatal_problem(
                Reason::SlotKind,
                format!("the slot {name} is {kind}"),
                &format!(
                    "all databases of a server share the names of slots, and the relay reads a permanent one of the plugin \
                     pgoutput in the database {}; this one is most likely at work for somebody else: take another name",
                    self.database
                ),
                vec![
                    format!("postrider --set postgres.slot={free} init"),
                    format!("set postgres.slot = {free:?}"),
                ],
            )),
        }
    }

    /// What is lost with the slot, in words.
    pub(crate) fn loss(&self) -> String {
        match self.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn) {
            None => "no event is lost that was not lost before".to_owned(),
            Some(confirmed) => format!(
                "a new slot begins at the end of the WAL, without the events committed after {confirmed} that were not \
                 sent; postrider recover creates one and sends those that are still in the outbox (postrider slot drop \
                 and postrider slot create do without them)"
            ),
        }
    }
}

/// A name for a slot of this database: a-z, 0-9 and _, at most 63 bytes (PostgreSQL manual, "Replication Slots").
fn free_name(database: &str, taken: &str) -> String {
    let letter =
        |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '_' };
    let name: String = "postrider_".chars().chain(database.chars().map(letter)).take(61).collect();
    if name == taken { format!("{name}_2") } else { name }
}

fn add_table(target: &RelayTarget, table: &TableName) -> String {
    format!("alter publication {} add table {table}", quoted(target.publication()))
}

pub(crate) fn fatal(reason: Reason, what: &str, why: &str, cure: &[&str]) -> FatalProblem {
    fatal_problem(reason, what.to_owned(), why, cure.iter().map(|&line| line.to_owned()).collect())
}

pub(crate) fn fatal_problem(reason: Reason, what: String, why: &str, cure: Vec<String>) -> FatalProblem {
    FatalProblem { reason, what, why: why.to_owned(), cure }
}

#[cfg(test)]
mod tests;
