//! Decides from one [`Inspection`] whether a relay may read its source, and describes the problems that do not stop it.
//! Performs no I/O.
//!
//! Objects are checked in the order of their creation (schema, tables, publication, slot), so the first
//! problem reported is the first to fix. The mapped columns are checked separately, and only at startup.

use std::collections::BTreeSet;

use crate::connect::privileges;
use crate::connect::sqlstate::POLLING_HINT;
use crate::error::{FatalProblem, Reason};
use crate::preflight::cloud;
use crate::preflight::coverage::Coverage;
use crate::preflight::coverage::gap::Gap;
use crate::preflight::inspect::{Inspection, SlotFacts, SourceFacts, TableFacts};
use crate::preflight::schema_version::{self, INIT, not_set_up};
use crate::sql::quote::quoted;
use crate::sql::schema;
use crate::sql::target::{RelayTarget, TableName, Uuids};

pub(crate) const INIT_WAL: &str = "postrider init --source wal";
pub(crate) const SLOT_CREATE: &str = "postrider slot create";
pub(crate) const RECOVER: &str = "postrider recover";

const NOT_STREAMED: &str =
    "rows inserted in the meantime are missing from the stream; after the fix, postrider recover sends them";

impl Inspection {
    /// Checks that a relay may read its source. Retrying does not resolve an error.
    pub fn check(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        if let SourceFacts::Wal(_) = self.source()
            && let Err(problem) = self.check_wal_level()
        {
            if !self.schema || self.record.is_some() || self.slot.is_some() || self.publication.is_some() {
                return Err(problem);
            }
            // Nothing shows that this relay is meant to read the WAL.
            let what = format!("the relay {} has no row in postrider.relay", target.slot());
            let why = "init has not run, or the table was emptied; a new relay that is to poll needs --source polling";
            return Err(FatalProblem::new(Reason::NoSchema, what, why).fix(INIT));
        }
        if self.is_before_init() {
            return Err(not_set_up(&self.database));
        }
        for (table, exists) in [("relay", self.schema), ("quarantine", self.quarantine.is_some())] {
            if !exists {
                let what = format!("the table postrider.{table} does not exist");
                let mut why = "the schema postrider is incomplete; init creates what is missing".to_owned();
                if !self.schema && self.slot.is_none() {
                    why += "; if the relay is to poll, add --source polling";
                }
                return Err(FatalProblem::new(Reason::NoSchema, what, why).fix(INIT));
            }
        }
        self.check_schema_version()?;
        self.check_tables(target)?;
        if let (Some(coverage), SourceFacts::Polling(poller)) = (&self.coverage, self.source()) {
            return coverage.check().and(poller.check_sequence());
        }
        self.check_publication(target)?;
        self.coverage.as_ref().map_or(Ok(()), Coverage::check)?;
        let slot = self.check_slot(target)?;
        self.check_slot_identity(target, slot)
    }

    /// Checks that this release can use the schema without an upgrade.
    pub fn check_schema_version(&self) -> Result<(), FatalProblem> {
        if self.is_supported { Ok(()) } else { Err(schema_version::unsupported()) }
    }

    /// Whether the database has none of the objects that `init` creates for a relay.
    pub fn is_before_init(&self) -> bool {
        let has_slot = self.slot.as_ref().is_some_and(|slot| slot.is_ours(&self.database));
        !self.schema && self.quarantine.is_none() && self.publication.is_none() && !has_slot
    }

    /// Checks that the current role has a relay's privileges. Read-only commands skip this check.
    pub fn check_privileges(&self) -> Result<(), FatalProblem> {
        if self.quarantine.as_ref().is_none_or(|quarantine| quarantine.granted) {
            return Ok(());
        }
        let role = quoted(&self.role);
        let what = format!("role {role} lacks a privilege on postrider.quarantine");
        let why = "the relay must store an undeliverable event there before it can move past it";
        Err(FatalProblem::new(Reason::Rights, what, why).fixes(privileges::grants(&role)))
    }

    /// The leading number of [`Self::server_version`], which can look like `19rc1`.
    fn major_version(&self) -> u32 {
        let mut numbers = self.server_version.split(|character: char| !character.is_ascii_digit());
        numbers.next().and_then(|major| major.parse().ok()).unwrap_or_default()
    }

    pub(crate) fn check_wal_level(&self) -> Result<(), FatalProblem> {
        // From version 19 on, the first logical slot raises the level from replica without a restart.
        if self.wal_level == "logical" || (self.wal_level == "replica" && self.major_version() >= 19) {
            return Ok(());
        }
        let what = format!("wal_level is {}", self.wal_level);
        let why = format!(
            "a slot needs wal_level = logical, also on every standby that may be promoted; the setting takes effect when \
             the server is restarted, so restart it after the first step; {POLLING_HINT}"
        );
        let problem = FatalProblem::new(Reason::WalLevel, what, why).fix(cloud::decode(self.provider));
        let init = match self.source() {
            SourceFacts::Wal(_) => INIT,
            SourceFacts::Polling(_) => INIT_WAL,
        };
        Err(problem.fixes(self.slot.is_none().then_some(init)))
    }

    /// The target with the current names of its tables, if any of them has been renamed.
    pub(crate) fn renamed_target(&self, target: &RelayTarget) -> Option<RelayTarget> {
        let coverage = self.coverage.as_ref()?;
        let current = |name: &TableName| coverage.renamed(name).unwrap_or_else(|| name.clone());
        let tables: Vec<TableName> = target.tables().iter().map(current).collect();
        (tables != target.tables()).then(|| target.with_tables(tables))
    }

    pub(crate) fn check_not_renamed(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let Some(renamed) = self.renamed_target(target) else { return Ok(()) };
        let pairs = target.tables().iter().zip(renamed.tables()).filter(|(old, new)| old != new);
        let changes: Vec<String> =
            pairs.map(|(old, new)| format!("the table {old} was renamed to {new}")).collect();
        let what = changes.join(", and ");
        let why = "no event is lost, but the relay cannot connect again until you update outbox.table or undo the rename";
        let fix = set_tables(renamed.tables().iter().map(TableName::to_string));
        Err(FatalProblem::new(Reason::NoTable, what, why).fix(fix))
    }

    pub(crate) fn check_tables(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        self.check_not_renamed(target)?;
        for (name, table) in target.tables().iter().zip(&self.tables) {
            if !table.exists {
                return Err(self.missing_table(target, name, table));
            }
            if !table.logged && !table.partitioned {
                let what = format!("the table {name} is unlogged or temporary");
                let why = "its rows are not written to the WAL, so a crash erases them and a slot cannot see them; \
                    after the fix, postrider recover sends the rows inserted in the meantime";
                let fix = format!("alter table {name} set logged");
                return Err(FatalProblem::new(Reason::TableNotLogged, what, why).fix(fix));
            }
        }
        Ok(())
    }

    /// Suggests a fix for the most likely reason why an outbox table does not exist.
    fn missing_table(&self, target: &RelayTarget, name: &TableName, table: &TableFacts) -> FatalProblem {
        let is_configured =
            |similar: &str| similar.parse().is_ok_and(|similar| target.tables().contains(&similar));
        if let Some(similar) = table.similar.as_ref().filter(|similar| !is_configured(similar)) {
            let corrected =
                |other: &TableName| if other == name { similar.clone() } else { other.to_string() };
            let why = format!(
                "did you mean {similar}? As in SQL, a name is folded to lower case unless it is in \
                 double quotes, and the default schema is public"
            );
            return FatalProblem::no_table(name, why).fix(set_tables(target.tables().iter().map(corrected)));
        }
        let existing = || target.tables().iter().zip(&self.tables).filter(|(_, table)| table.exists);
        if self.record.is_some() && existing().next().is_some() {
            let why = "remove it from outbox.table if it was dropped on purpose; otherwise create it and add it to \
                the publication, or with polling, run postrider init";
            let fix = set_tables(existing().map(|(name, _)| name.to_string()));
            return FatalProblem::no_table(name, why).fix(fix);
        }
        if let Some(layout) = &target.layout {
            let why = format!(
                "{layout} reads a table that the framework creates; run the application or its \
                 migrations first, or name the table in outbox.table"
            );
            return FatalProblem::no_table(name, why);
        }
        let why = "correct outbox.table or run your migration, or else let the fix create a table with the standard \
            columns; a new table must be added to the publication (with polling, run postrider init), and only its owner \
            can write to it until roles.sql or your own grants are applied";
        let publish = (self.publication.is_some() && !table.covered).then(|| add_table(target, name));
        FatalProblem::no_table(name, why).fix(schema::create_outbox(name)).fixes(publish)
    }

    fn check_publication(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let name = quoted(target.publication());
        let Some(publication) = &self.publication else {
            // A slot cannot decode WAL that is older than its publication.
            let fix = if self.slot.is_some() { RECOVER } else { INIT };
            let what = format!("the publication {name} does not exist");
            let why = format!(
                "it defines which tables the slot reads and must be older than the slot; {}",
                self.loss()
            );
            return Err(FatalProblem::new(Reason::NoPublication, what, why).fix(fix));
        };
        // An upgrade or a restore also assigns a new OID. The identity check reports that case.
        if let Some(record) = &self.record
            && let Some(slot) = self.slot.as_ref().filter(|slot| slot.is_ours(&self.database))
            && record.publication_oid != publication.oid
            && (record.system_identifier == self.system_identifier || !self.publication_is_older_than(slot))
        {
            let what =
                format!("the publication {name} was dropped and created again after the slot was created");
            let why = format!(
                "the slot cannot read WAL written while the publication was missing (PostgreSQL 17 \
                 and older fail on it, and 18 skips it); {}",
                self.loss()
            );
            return Err(FatalProblem::new(Reason::PublicationReplaced, what, why).fix(RECOVER));
        }
        if !publication.insert {
            // Other subscribers may rely on the operations that are already published.
            let operations = [&["insert".to_owned()], &*publication.other_operations].concat().join(", ");
            let what = format!("the publication {name} does not publish inserts");
            let fix = format!("alter publication {name} set (publish = '{operations}')");
            return Err(FatalProblem::new(Reason::PublicationWithoutInsert, what, NOT_STREAMED).fix(fix));
        }
        for (table, facts) in target.tables().iter().zip(&self.tables) {
            if !facts.covered {
                return Err(self.unpublished_table(target, table));
            }
            if facts.narrowed {
                let what =
                    format!("the publication {name} has a row filter or a column list on the table {table}");
                let add = add_table(target, table);
                // One transaction, because events committed between the two statements would be skipped.
                let fix = format!("do $$ begin alter publication {name} drop table {table}; {add}; end $$");
                return Err(FatalProblem::new(Reason::PublicationNarrowed, what, NOT_STREAMED).fix(fix));
            }
            if facts.partitioned && !publication.via_root {
                let what =
                    format!("the publication {name} publishes {table} under the names of its partitions");
                let why = "the relay recognizes only the partitioned table itself; after the fix, \
                    postrider recover sends the rows inserted in the meantime";
                let fix = format!("alter publication {name} set (publish_via_partition_root = true)");
                return Err(FatalProblem::new(Reason::PublicationByPartition, what, why).fix(fix));
            }
        }
        Ok(())
    }

    fn unpublished_table(&self, target: &RelayTarget, table: &TableName) -> FatalProblem {
        let name = quoted(target.publication());
        let what = format!("the publication {name} does not cover the table {table}");
        let mut problem = FatalProblem::new(Reason::PublicationWithoutTable, what, NOT_STREAMED);
        if self.coverage.is_none() && self.major_version() >= 19 {
            problem.why +=
                "; if the publication is FOR ALL TABLES, remove the table from its EXCEPT list instead";
        }
        problem.fix(match self.coverage.as_ref().and_then(|coverage| coverage.other_exclusions.as_deref()) {
            None => add_table(target, table),
            Some([]) => format!("alter publication {name} set all tables"),
            Some(others) => {
                format!(
                    "alter publication {name} set all tables except (table only {})",
                    others.join(", only ")
                )
            }
        })
    }

    /// Checks that the slot exists, can be read and belongs to this relay.
    pub fn check_slot(&self, target: &RelayTarget) -> Result<&SlotFacts, FatalProblem> {
        let name = target.slot();
        let Some(slot) = &self.slot else {
            let (why, cure) = if self.record.is_some() {
                let why = "it was dropped, or the server was replaced; the relay does not recreate it, \
                    because a new slot would silently skip the events committed since; the fix creates a \
                    slot and sends what is still in the outbox (postrider slot create skips those events)";
                (why, RECOVER)
            } else {
                ("only events committed after the slot is created are streamed", SLOT_CREATE)
            };
            let what = format!("the slot {name} does not exist");
            return Err(FatalProblem::new(Reason::NoSlot, what, why).fix(cure));
        };
        if slot.is_ours(&self.database) && slot.is_invalidated() {
            let reason = slot.invalidation_reason.as_deref().unwrap_or("max_slot_wal_keep_size");
            let what = format!("the slot {name} is lost ({reason})");
            let why = format!("the server has removed the WAL that the slot still needed; {}", self.loss());
            return Err(FatalProblem::new(Reason::SlotLost, what, why).fix(RECOVER));
        }
        let kind = match (slot.plugin.as_deref(), slot.database.as_deref()) {
            (None, _) | (_, None) => "a physical slot".to_owned(),
            (Some("pgoutput"), _) if slot.temporary => "a temporary slot".to_owned(),
            (Some("pgoutput"), Some(database)) if database == self.database => return Ok(slot),
            (Some("pgoutput"), Some(database)) => format!("a slot of the database {database}"),
            (Some(plugin), _) => format!("a slot of the plugin {plugin}"),
        };
        let free = name_after(&self.database, |free| free == name);
        let what = format!("the slot {name} is {kind}");
        // Stored and discarded events are recorded by relay name, so a relay with a new name would send them.
        if let Some((record, publication)) = self.record.as_ref().zip(self.publication.as_ref())
            && record.publication_oid != publication.oid
            && slot.database.as_ref().is_some_and(|database| *database != self.database)
        {
            let why = format!(
                "this database was probably restored from a dump of that one. If it is a copy, give it a broker of its own, set \
                 postgres.slot = {free:?}, and run `postrider identity new --replaces {name} --yes`. If it replaces the other \
                 database, run `postrider slot drop --yes` there, and then `postrider recover` here"
            );
            return Err(FatalProblem::new(Reason::SlotKind, what, why));
        }
        let why = format!(
            "the relay needs a permanent pgoutput slot in the database {}; slot names are \
             shared by all databases of a server, and this slot probably belongs to another \
             consumer, so choose another name",
            self.database
        );
        Err(FatalProblem::new(Reason::SlotKind, what, why)
            .fix(format!("postrider --set postgres.slot={free} init"))
            .fix(format!("set postgres.slot = {free:?}")))
    }

    /// Describes what `postrider recover` can and cannot restore.
    pub(crate) fn loss(&self) -> String {
        match self.slot_position() {
            None => "the fix loses no further events".to_owned(),
            Some(confirmed) => format!(
                "postrider recover sends the events committed after {confirmed}, provided that the slot can \
                 still read them or their rows are still in the outbox"
            ),
        }
    }

    /// Checks at startup that the tables have the mapped columns. If a column disappears later, the affected
    /// events are quarantined instead.
    pub fn check_columns(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        self.check_generated_columns(target)?;
        for (name, table) in target.tables().iter().zip(&self.tables).filter(|(_, table)| table.exists) {
            let missing: Vec<&String> =
                target.columns.iter().filter(|column| !table.columns.contains(column)).collect();
            if missing.is_empty() {
                continue;
            }
            let names: Vec<String> = missing.iter().map(|column| format!("{column:?}")).collect();
            let advice = match &target.layout {
                Some(layout) => format!(
                    "{layout} expects the column, so choose the preset that matches this table (none \
                     for Postrider's own), or name the right column in the [outbox] section"
                ),
                None if missing.iter().any(|column| ***column == *target.mapping.aggregate_id.column) => {
                    "name the right column in the [outbox] section (or choose outbox.preset). If the events belong \
                     to no aggregate, set outbox.ordered = false. Other values can be constants in outbox.defaults"
                        .to_owned()
                }
                None => "name the right column in the [outbox] section (or choose outbox.preset), set a \
                    default in outbox.defaults, or add the column"
                    .to_owned(),
            };
            let what = format!("the table {name} has no column {}", names.join(", nor "));
            let why =
                format!("its rows cannot be mapped to events; it has {}: {advice}", table.columns.join(", "));
            let fixes = missing.iter().filter_map(|column| schema::add_column(target, name, column));
            return Err(FatalProblem::new(Reason::MissingColumn, what, why).fixes(fixes));
        }
        self.check_payload_type(target)?;
        self.check_id_type(target)
    }

    /// Rejects a payload column that refers to large objects, because logical replication does not send their
    /// content.
    pub fn check_payload_type(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let column = &target.payload;
        let mut tables = target.tables().iter().zip(&self.tables);
        let Some((name, _)) = tables.find(|(_, table)| table.large_objects.contains(column)) else {
            return Ok(());
        };
        let identifier = quoted(column);
        let what = format!("the column {column:?} of the table {name} holds OIDs of large objects");
        let why = "logical replication does not send their content; change the column to bytea, in the \
            application too (Hibernate's @Lob creates large objects)";
        let fix =
            format!("alter table {name} alter column {identifier} type bytea using lo_get({identifier})");
        Err(FatalProblem::new(Reason::MissingColumn, what, why).fix(fix))
    }

    /// Rejects numeric ids if consumers need UUIDs. Deriving a UUID is opt-in, because consumers would then
    /// see ids that the table does not contain.
    pub fn check_id_type(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let Some(Uuids { column, wanted_by }) = &target.uuids else { return Ok(()) };
        let mut tables = target.tables().iter().zip(&self.tables);
        let Some((name, _)) = tables.find(|(_, table)| table.numbers.contains(column)) else { return Ok(()) };
        let what = format!(
            "the ids of {wanted_by} are GUIDs, and the column {column:?} of the table {name} holds numbers"
        );
        let why = "either set message.id = \"{id|uuid}\", which derives a stable GUID from each number, or \
            add a uuid column (`default gen_random_uuid()`) and name it in outbox.id";
        Err(FatalProblem::new(Reason::MissingColumn, what, why))
    }

    /// Rejects mapped columns that are generated and not published (PostgreSQL manual, "Generated Column
    /// Replication").
    pub fn check_generated_columns(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        for (name, table) in target.tables().iter().zip(&self.tables) {
            if let Some(column) = target.columns.iter().find(|column| table.unpublished.contains(column)) {
                return Err(self.generated_column(target, name, column));
            }
        }
        Ok(())
    }

    fn generated_column(&self, target: &RelayTarget, table: &TableName, column: &str) -> FatalProblem {
        let (why, cure) = match self.publication.as_ref().and_then(|publication| publication.generated) {
            None => (
                "only PostgreSQL 18 and later send generated columns, and only through a slot; make it an \
                 ordinary column that the application or a trigger fills",
                Some(format!("alter table {table} alter column {} drop expression", quoted(column))),
            ),
            Some(false) => (
                "the publication does not send generated columns, and every event needs this one",
                Some(format!(
                    "alter publication {} set (publish_generated_columns = stored)",
                    quoted(target.publication())
                )),
            ),
            Some(true) => ("virtual columns are never sent; recreate it as a stored column", None),
        };
        let what = format!("the column {column:?} of the table {table} is generated and is not sent");
        FatalProblem::new(Reason::MissingColumn, what, why).fixes(cure)
    }

    /// The open gaps of the slot.
    pub fn gaps(&self) -> Vec<Gap> {
        let growing =
            self.coverage.iter().flat_map(|coverage| coverage.life_cycles.growing_gaps.iter().cloned());
        self.recoverable_gaps().into_iter().chain(growing).collect()
    }

    /// The same, without the gaps of tables that the relay still passes over.
    pub fn recoverable_gaps(&self) -> Vec<Gap> {
        self.coverage.as_ref().map_or_else(Vec::new, |coverage| coverage.gaps.clone())
    }

    /// Names the target's source in messages, such as `the slot postrider`.
    pub fn source_name(&self, target: &RelayTarget) -> String {
        format!("the {} {}", self.source().kind().reader_name(), target.slot())
    }

    /// Fails if there is a gap that can be recovered. A gap does not prevent the relay from running.
    pub fn check_no_gap(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let causes: BTreeSet<String> = self.recoverable_gaps().iter().map(Gap::to_string).collect();
        if causes.is_empty() {
            return Ok(());
        }
        let what = format!("{} has a gap ({})", self.source_name(target), Vec::from_iter(causes).join("; "));
        let why = if self.coverage.as_ref().is_some_and(|coverage| coverage.has_restored_gaps) {
            "the database was restored or copied, so the gap may include every row, and the relay does not recover it by \
            itself; postrider recover sends those rows, and postrider recover --dismiss --yes gives them up"
        } else {
            "some events may not have been sent, and prune keeps their rows; postrider recover sends them from \
            the table, and postrider recover --dismiss --yes accepts their loss"
        };
        Err(FatalProblem::new(Reason::ExistingRows, what, why).fix(RECOVER))
    }

    /// Describes each coverage problem that a running relay should log.
    pub fn coverage_warnings(&self, target: &RelayTarget) -> Vec<String> {
        let children = self.coverage.as_ref().and_then(|coverage| coverage.check_no_children().err());
        let slot = self.poller().and_then(|poller| poller.check_no_slot(target).err());
        let (gap, loss) = (self.check_no_gap(target).err(), self.check_no_loss(target).err());
        let problems = [slot, gap, loss, self.check_not_renamed(target).err(), children];
        problems.into_iter().flatten().map(|problem| format!("{}: {}", problem.what, problem.why)).collect()
    }
}

/// The configuration change that lists these outbox tables.
fn set_tables(tables: impl Iterator<Item = String>) -> String {
    let toml = |name: String| if name.contains('\'') { format!("{name:?}") } else { format!("'{name}'") };
    match &tables.map(toml).collect::<Vec<_>>()[..] {
        [one] => format!("set outbox.table = {one}"),
        several => format!("set outbox.table = [{}]", several.join(", ")),
    }
}

/// Suggests a slot name that is derived from `subject`: at most 63 lower-case letters, digits and underscores.
pub(super) fn name_after(subject: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let letter =
        |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '_' };
    let name: String = "postrider_".chars().chain(subject.chars().map(letter)).take(61).collect();
    if is_taken(&name) { format!("{name}_2") } else { name }
}

pub(crate) fn add_table(target: &RelayTarget, table: &TableName) -> String {
    format!("alter publication {} add table {table}", quoted(target.publication()))
}

#[cfg(test)]
mod tests;
