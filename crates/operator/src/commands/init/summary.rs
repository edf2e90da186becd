//! Prints the objects of `init`: each of them with `--verbose`, and otherwise one line for each group.

use std::collections::BTreeSet;

use postrider_postgres::{Progress, TableName};

use crate::setup::progress::{add_to_report, print_progress, print_state, print_waiting, state};

/// Further tables are only counted.
const NAMED_TABLES_MAX: usize = 3;

/// Collects the objects that have no line of their own until their group is complete.
pub(super) struct Summary {
    is_verbose: bool,
    /// The objects of the current group, and whether each was created.
    group: Vec<(String, bool)>,
    /// Several grants can have the same description.
    printed: BTreeSet<(String, bool)>,
}

impl Summary {
    pub(super) fn new(is_verbose: bool) -> Self {
        Self { is_verbose, group: Vec::new(), printed: BTreeSet::new() }
    }

    pub(super) fn add(&mut self, progress: Progress) {
        let Progress::Object { object, created } = progress else { return print_waiting(&progress) };
        add_to_report(&object, created);
        if self.is_verbose || has_own_line(&object) {
            self.print_schema();
            if self.printed.insert((object.clone(), created)) {
                print_state(&object, state(created));
            }
        } else if !object.starts_with("record of ") {
            self.group.push((object, created));
        }
    }

    /// Prints the objects so far as the schema.
    pub(super) fn print_schema(&mut self) {
        self.print_group("schema postrider", |object| object == "table postrider.relay");
    }

    /// Prints the objects so far as the inbox.
    pub(super) fn print_inbox(&mut self) {
        self.print_group("inbox in the schema postrider", |object| object == "table postrider.inbox");
    }

    /// Prints the objects so far as roles with their privileges.
    pub(super) fn print_roles(&mut self) {
        let roles: Vec<_> =
            self.group.iter().filter_map(|(object, _)| object.strip_prefix("role ")).collect();
        self.print_group(&format!("roles {}", roles.join(", ")), |object| object.starts_with("role "));
    }

    /// The group counts as created if an object for which `is_main` holds was created.
    fn print_group(&mut self, name: &str, is_main: impl Fn(&str) -> bool) {
        let group = std::mem::take(&mut self.group);
        let created: Vec<_> =
            group.iter().filter(|(_, created)| *created).map(|(object, _)| object).collect();
        if created.iter().any(|object| is_main(object)) {
            print_state(name, state(true));
        } else if !created.is_empty() {
            print_state(name, "updated");
        } else if !group.is_empty() {
            print_state(name, state(false));
        }
    }
}

/// Like [`print_progress`], but without the contents of the schema.
pub(super) fn print_main_objects(progress: &Progress) {
    match progress {
        Progress::Object { object, created } if !has_own_line(object) => add_to_report(object, *created),
        _ => print_progress(progress),
    }
}

fn has_own_line(object: &str) -> bool {
    ["publication ", "slot ", "polling triggers "].iter().any(|kind| object.starts_with(kind))
}

/// Formats a list such as `a.x, a.y, a.z and 7 more`.
pub(super) fn table_list(tables: &[TableName]) -> String {
    let named: Vec<_> = tables.iter().take(NAMED_TABLES_MAX).map(ToString::to_string).collect();
    match tables.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
