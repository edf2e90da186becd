//! `doctor --fix`: formats the suggested fixes as a psql script.
//!
//! The script must be safe to pipe into psql unread, so a statement is executable only if it changes something
//! that belongs to Postrider, or grants a privilege that the relay needs. All other steps are comments.

use postrider_terminal::table::escape;

use super::finding::{Finding, summary};

/// Prefixes of the statements that change Postrider's own tables.
const OWN_TABLES: [&str; 2] = ["alter table postrider.", "create table postrider."];
/// Prefixes of the fixes that are SQL statements, as opposed to shell commands and settings.
const STATEMENTS: [&str; 8] =
    ["alter ", "create ", "do ", "drop ", "revoke ", "rollback ", "select ", "update "];

/// What one step of a fix affects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Postrider's tables, or a publication that contains no others.
    OwnObject,
    /// The privileges of the relay's role. They can extend to the application's tables and to the server's statistics.
    Grant,
    /// Anything else that is written in SQL.
    OtherStatement,
    /// A shell command, a setting or an instruction.
    NotSql,
}

impl Kind {
    /// The kind follows from the SQL that would run, because many steps get their table from the configuration or a query.
    fn of(step: &str, publication: Option<&str>) -> Self {
        let starts_with_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| step.starts_with(prefix));
        let alters_publication = |name| step.starts_with(&format!("alter publication {name} "));
        if starts_with_any(&OWN_TABLES) || publication.is_some_and(alters_publication) {
            Self::OwnObject
        } else if step.starts_with("grant ") {
            Self::Grant
        } else if starts_with_any(&STATEMENTS) {
            Self::OtherStatement
        } else {
            Self::NotSql
        }
    }
}

/// Builds the script. `publication` is the quoted name of the configured publication, if it contains only
/// Postrider's tables.
pub(super) fn script(findings: &[Finding], database: &str, publication: Option<&str>) -> String {
    let mut text = format!(
        "-- Run this with psql as an administrator of the database {}. Nothing has been changed yet.\n\
         -- The script changes Postrider's own objects, and grants the privileges that the relay needs. These can \
         include\n\
         -- privileges on your tables and built-in roles. Review the commented steps and run them yourself.\n",
        escape(database)
    );
    for finding in findings.iter().filter(|finding| !finding.cure.is_empty()) {
        text = text + "\n-- " + &finding.number() + " " + &finding.line() + "\n";
        // A step may depend on those before it, so none is executed after the first manual one.
        let mut executable = true;
        for step in &finding.cure {
            let kind = Kind::of(step, publication);
            executable &= matches!(kind, Kind::OwnObject | Kind::Grant);
            let line = match kind {
                _ if executable => format!("{step};\n"),
                Kind::NotSql => format!("-- {}\n", escape(step)),
                _ => format!("-- decide, then run: {};\n", escape(step)),
            };
            text += &line;
        }
    }
    text + &format!("\n-- {}\n", summary(findings))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::finding::Level;
    use crate::commands::doctor::list::Code;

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
    fn the_header_announces_the_grants_that_are_executed() {
        let step = "grant pg_read_all_stats to r";
        assert_eq!(executed(&[step], None), [format!("{step};")]);
        assert!(script(&[], "shop", None).contains("privileges on your tables and built-in roles"));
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
