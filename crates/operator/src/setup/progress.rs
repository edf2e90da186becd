//! Prints the progress of commands that create database objects.

use postrider_postgres::Progress;
use postrider_terminal::{print, print_stderr, report};

/// Prints objects to stdout and waiting notices to stderr.
pub(crate) fn print_progress(progress: &Progress) {
    match progress {
        Progress::Object { object, created } => {
            add_to_report(object, *created);
            print_state(object, state(*created));
        }
        Progress::Waiting { .. } => print_waiting(progress),
    }
}

pub(crate) fn state(created: bool) -> &'static str {
    if created { "created" } else { "present" }
}

pub(crate) fn add_to_report(object: &str, created: bool) {
    report::add("objects", serde_json::json!({"object": object, "state": state(created), "sql": null}));
}

pub(crate) fn print_state(object: &str, state: &str) {
    // A failed write must not interrupt the setup.
    let _ = print(&format!("{object}: {state}\n"));
}

/// Prints only the waiting notices, which leaves stdout free for JSON.
pub(crate) fn print_waiting(progress: &Progress) {
    let Progress::Waiting { waited, blockers } = progress else { return };
    let blocked_by = blockers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let blocked_by = if blocked_by.is_empty() { "open transactions".to_owned() } else { blocked_by };
    print_stderr(&format!("waiting for {} s so far, blocked by: {blocked_by}", waited.as_secs()));
}
