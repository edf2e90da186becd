//! Lists the commands in groups, which clap cannot do by itself.

use std::fmt::Write as _;

use clap::Command;

/// Each heading and its commands, with the everyday ones first.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Everyday", &["demo", "check", "test", "shop", "slot"]),
    ("Set-up", &["install", "servers"]),
    ("Checks", &["ci", "tidy", "semver", "compat", "audit"]),
    ("Long scenarios", &["chaos", "model", "failover", "alerts", "logins", "interop", "fuzz", "mutants"]),
    ("Measurements", &["bench", "http-load"]),
    ("Generated files and packages", &["book", "dashboard", "picture", "corpus", "dist"]),
];

/// Replaces the list of commands in the help of `command`.
pub(super) fn group_commands(command: Command) -> Command {
    let style = command.get_styles().get_header();
    let mut groups = String::new();
    for (heading, names) in GROUPS {
        let _ = writeln!(groups, "{style}{heading}:{style:#}");
        for listed in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let _ = writeln!(groups, "  {:<11}{}", listed.get_name(), listed.get_about().unwrap_or_default());
        }
        groups.push('\n');
    }
    let template =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}{style}Options:{style:#}\n{{options}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
