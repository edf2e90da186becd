//! `doctor --fix`: formats the suggested fixes as a psql script.
//!
//! The script must be safe to pipe into psql unread, so a statement is executable only if it changes something
//! that belongs to Postrider. All other steps are comments.

use super::finding::{Finding, summary};
use crate::output::table::escape;

/// Prefixes of the statements that change Postrider's own tables or give its role a privilege.
const OWN_OBJECTS: [&str; 3] = ["alter table postrider.", "create table postrider.", "grant "];
/// Prefixes of the fixes that are SQL statements, as opposed to shell commands and settings.
const STATEMENTS: [&str; 8] =
    ["alter ", "create ", "do ", "drop ", "grant ", "rollback ", "select ", "update "];

/// Builds the script. `publication` is the quoted name of the configured publication, if it contains only
/// Postrider's tables.
pub(super) fn script(findings: &[Finding], database: &str, publication: Option<&str>) -> String {
    let mut text = format!(
        "-- Run this with psql as an administrator of the database {}. Nothing has been changed yet.\n\
         -- Only changes to Postrider's own objects are executed. Review the commented steps and run them \
         yourself.\n",
        escape(database)
    );
    for finding in findings.iter().filter(|finding| !finding.cure.is_empty()) {
        text = text + "\n-- " + &finding.number() + " " + &finding.line() + "\n";
        // A step may depend on those before it, so none is executed after the first manual one.
        let mut executable = true;
        for step in &finding.cure {
            executable &= changes_only_own_objects(step, publication);
            let line = if executable { format!("{step};\n") } else { comment(step) };
            text += &line;
        }
    }
    text + &format!("\n-- {}\n", summary(findings))
}

fn changes_only_own_objects(step: &str, publication: Option<&str>) -> bool {
    OWN_OBJECTS.iter().any(|prefix| step.starts_with(prefix))
        || publication.is_some_and(|name| step.starts_with(&format!("alter publication {name} ")))
}

fn comment(step: &str) -> String {
    if STATEMENTS.iter().any(|prefix| step.starts_with(prefix)) {
        format!("-- decide, then run: {};\n", escape(step))
    } else {
        format!("-- {}\n", escape(step))
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::super::list::Code;
    use super::*;

    /// Returns the lines that psql would execute. The surrounding text contains newlines, which must not end
    /// its comments.
    fn executed(steps: &[&str], publication: Option<&str>) -> Vec<String> {
        let what = "pid 1 (x\ndrop table orders;) is idle";
        let finding = Finding::postgres(Code::OpenTransaction, Level::Warning, what, "");
        let script = script(&[steps.iter().copied().fold(finding, Finding::fix)], "shop\ndrop", publication);
        script.lines().filter(|line| !line.is_empty() && !line.starts_with("--")).map(str::to_owned).collect()
    }

    #[test]
    fn changes_to_own_objects_are_executable() {
        for step in [
            "grant select on postrider.relay to r",
            "alter table postrider.outbox set logged",
            "alter publication p add table t",
        ] {
            assert_eq!(executed(&[step], Some("p")), [format!("{step};")]);
        }
    }

    #[test]
    fn all_other_steps_are_comments() {
        for step in [
            "postrider init",
            "set rabbitmq.lanes = 3",
            "alter role r password '<password>'",
            "alter system set fsync = on",
            "alter table public.events set logged",
            "alter publication p2 add table t",
            "select pg_reload_conf()",
            "update postrider.relay set watermark = null",
            "rollback prepared 'a\nb'",
            "a\nb",
        ] {
            assert!(executed(&[step, "alter publication p add table t"], Some("p")).is_empty(), "{step}");
        }
        assert!(executed(&["alter publication p add table t"], None).is_empty());
    }
}
