//! Checks that the outbox tables have the mapped columns, and that their types are usable.

use crate::error::{FatalProblem, Reason};
use crate::preflight::checks::INIT;
use crate::preflight::inspect::Inspection;
use crate::sql::quote::quoted;
use crate::sql::schema;
use crate::sql::target::{RelayTarget, TableName, Uuids};

impl Inspection {
    /// Checks at startup that the tables have the mapped columns. If a column disappears later, the affected
    /// events are quarantined instead.
    pub fn check_columns(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        if target.has_further() && self.quarantine.as_ref().is_some_and(|quarantine| !quarantine.further) {
            let what = "the table postrider.quarantine has no column \"further\"";
            let why = "an earlier release created the table without this column, which stores the messages of \
                a [[route]]; init adds it";
            return Err(FatalProblem::new(Reason::NoSchema, what, why).fix(INIT));
        }
        self.check_generated_columns(target)?;
        for (name, table) in target.tables().iter().zip(&self.tables).filter(|(_, table)| table.exists) {
            let missing: Vec<&String> =
                target.columns().iter().filter(|column| !table.columns.contains(column)).collect();
            if missing.is_empty() {
                continue;
            }
            let names: Vec<String> = missing.iter().map(|column| format!("{column:?}")).collect();
            let advice = match target.layout() {
                Some(layout) => format!(
                    "{layout} expects the column, so choose the preset that matches this table (none \
                     for Postrider's own), or name the right column in the [outbox] section"
                ),
                None if missing.iter().any(|column| ***column == *target.mapping().aggregate_id.column) => {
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
    pub(crate) fn check_payload_type(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let column = target.payload();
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
    pub(crate) fn check_id_type(&self, target: &RelayTarget) -> Result<(), FatalProblem> {
        let Some(Uuids { column, wanted_by }) = target.uuids() else { return Ok(()) };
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
}
