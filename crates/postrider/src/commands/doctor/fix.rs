//! `doctor --fix`: formats the suggested fixes as a psql script.

use super::finding::{Finding, summary};
use crate::output::table::escape;

/// Prefixes of the fixes that are SQL statements.
const STATEMENTS: [&str; 5] = ["alter ", "create ", "grant ", "select ", "update "];
/// Prefixes of the statements that abort a transaction or accept the loss of events.
const DECISIONS: [&str; 3] = ["select pg_terminate_backend", "rollback prepared", "update postrider.relay"];

/// Builds the script. Steps that are not SQL, or that need a decision, are commented out.
pub(super) fn script(findings: &[Finding], database: &str) -> String {
    let mut text = format!(
        "-- Run this with psql as an administrator of the database {}. Nothing has been changed yet.\n-- \
         Commented steps are shell commands, Postrider settings, or statements that need a decision.\n",
        escape(database)
    );
    for finding in findings.iter().filter(|finding| !finding.cure.is_empty()) {
        text = text + "\n-- " + &finding.number() + " " + &finding.line() + "\n";
        finding.cure.iter().for_each(|step| text += &line(step));
    }
    text + &format!("\n-- {}\n", summary(findings))
}

fn line(step: &str) -> String {
    // The operator has to fill in placeholders such as '<password>'.
    let is_complete = !step.contains("'<");
    let begins = |starts: &[&str]| starts.iter().any(|start| step.starts_with(start));
    if begins(&DECISIONS) {
        format!("-- decide, then run: {};\n", escape(step))
    } else if begins(&STATEMENTS) && is_complete {
        format!("{step};\n")
    } else {
        format!("-- {}\n", escape(step))
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::super::list::Code;
    use super::*;
    use crate::http::metrics::Side;

    #[test]
    fn only_complete_and_safe_statements_are_executable() {
        for (step, expected) in [
            ("grant select on a to b", "grant select on a to b;\n"),
            ("postrider init", "-- postrider init\n"),
            ("set rabbitmq.lanes = 3", "-- set rabbitmq.lanes = 3\n"),
            ("alter role r password '<the one>'", "-- alter role r password '<the one>'\n"),
            ("select pg_terminate_backend(1)", "-- decide, then run: select pg_terminate_backend(1);\n"),
            ("rollback prepared 'a\nb'", "-- decide, then run: rollback prepared 'a\\nb';\n"),
        ] {
            assert_eq!(line(step), expected);
        }
    }

    #[test]
    fn newlines_from_the_server_cannot_escape_a_comment() {
        let what = "pid 1 (x\ndrop table orders;) is idle";
        let finding =
            Finding::new(Code::OpenTransaction, Side::Postgres, Level::Warning, what, "").fix("a\nb");
        let script = script(&[finding], "shop\ndrop");
        assert!(script.lines().all(|line| line.is_empty() || line.starts_with("--")), "{script}");
    }
}
