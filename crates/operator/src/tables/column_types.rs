//! Checks that the types of a table's columns suit their roles, so that a mistake is found before an event fails.

use postrider_config::Outbox;
use postrider_postgres::TypeClass::{self, Bool, Bytes, Decimal, Integer, Json, Text, Time};
use postrider_postgres::{Marking, TableName};
use postrider_relay::{EpochUnit, Role};

use super::sample::TableSample;
use super::status_column;

/// A column whose values the relay cannot use as configured.
pub(crate) struct Mismatch {
    pub(crate) what: String,
    pub(crate) fix: String,
    /// The column is NOT NULL and part of the message, so every event would be quarantined.
    pub(crate) fails_every_event: bool,
}

/// The types that can fill a role, and a description of them. `None` if any type can. Text is accepted because
/// only its values can tell.
pub(crate) fn expected(role: Role) -> Option<(&'static [TypeClass], &'static str)> {
    match role {
        Role::OccurredAt => Some((&[Time, Text], "a timestamp")),
        Role::Headers => Some((&[Json, Text, Bytes], "a JSON object")),
        Role::EventVersion | Role::AggregateSeq => Some((&[Integer, Decimal, Text], "an integer")),
        _ => None,
    }
}

/// Checks the columns that exist. Missing columns are reported by the startup checks.
pub(crate) fn check(outbox: &Outbox, name: &TableName, table: &TableSample) -> Vec<Mismatch> {
    let roles = Role::ALL.map(|role| (role.as_str(), outbox.names.get(role).as_str(), expected(role)));
    let marking = outbox.marking();
    let marker = match &marking {
        Some(Marking::Fill(setting)) => {
            Some(("published_at", setting.as_str(), Some((&[Time, Bool][..], "a timestamp or a boolean"))))
        }
        _ => None,
    };
    let mut mismatches = Vec::new();
    for (key, setting, plain) in roles.into_iter().chain(marker) {
        let (alternatives, unit) = EpochUnit::split(setting);
        for path in alternatives.split('|') {
            let (column, expected) = match path.split_once("->") {
                Some((column, _)) => (column, Some((&[Json, Text][..], "JSON for its path"))),
                None if unit.is_some() => (path, Some((&[Integer, Decimal, Text][..], "a number"))),
                None => (path, plain),
            };
            let Some((column, (classes, description))) = table.column(column).zip(expected) else { continue };
            if classes.contains(&column.class) {
                continue;
            }
            let fix = if key == "published_at" && status_column::is_status(column) {
                let keys = "outbox.published_value and outbox.unpublished_values";
                format!("set {keys} as postrider config --from-table proposes them")
            } else if classes.contains(&Time) && column.class.is_number() {
                format!("set outbox.{key} = \"{path}::epoch_ms\" (or ::epoch_s, ::epoch_us, ::epoch_ns)")
            } else {
                format!("set outbox.{key} to another column, or to \"\" if there is none")
            };
            let what = format!(
                "outbox.{key} needs {description}, but the column {:?} of {name} has type {}",
                column.name, column.type_name
            );
            let fails_every_event =
                column.not_null && column.name == alternatives && Role::named(key).is_some();
            mismatches.push(Mismatch { what, fix, fails_every_event });
        }
    }
    mismatches
}
