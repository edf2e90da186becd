//! The cures as a script for psql. Whatever is no SQL, or takes a decision, stands there as a comment.

use super::finding::{Finding, verdict};
use crate::output::table::plain;

/// How statements begin that can be run as they stand.
const STATEMENTS: [&str; 5] = ["alter ", "create ", "grant ", "select ", "update "];
/// How those begin that end somebody's work, or accept that events are lost.
const DECISIONS: [&str; 3] = ["select pg_terminate_backend", "rollback prepared", "update postrider.relay"];

/// For `database`; run as it is, it changes what needs no second thought.
pub(super) fn script(findings: &[Finding], database: &str) -> String {
    let mut text = format!(
        "-- For psql, as an administrator of the database {}. Lines that begin with -- are commands of a shell, or \
         settings,\n-- or need a decision first. Nothing was changed so far.\n",
        plain(database)
    );
    for finding in findings.iter().filter(|finding| !finding.cure.is_empty()) {
        text = text + "\n-- " + &finding.number() + " " + &finding.line() + "\n";
        finding.cure.iter().for_each(|step| text += &line(step));
    }
    text + &format!("\n-- {}\n", verdict(findings))
}

fn line(step: &str) -> String {
    // A placeholder is for a person to fill in.
    let is_whole = !step.contains("'<");
    let begins = |starts: &[&str]| starts.iter().any(|start| step.starts_with(start));
    if begins(&DECISIONS) {
        format!("-- decide, then run: {};\n", plain(step))
    } else if begins(&STATEMENTS) && is_whole {
        format!("{step};\n")
    } else {
        format!("-- {}\n", plain(step))
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::super::list::Code;
    use super::*;
    use crate::http::metrics::Side;

    #[test]
    fn only_statements_are_run() {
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
    fn what_others_wrote_ends_no_comment() {
        let what = "pid 1 (x\ndrop table orders;) is idle";
        let finding =
            Finding::new(Code::OpenTransaction, Side::Postgres, Level::Warning, what, "").cure("a\nb");
        let script = script(&[finding], "shop\ndrop");
        assert!(script.lines().all(|line| line.is_empty() || line.starts_with("--")), "{script}");
    }
}
