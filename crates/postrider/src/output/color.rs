//! Decides whether logs and tables use colour, and assigns colours to states.

use std::ffi::OsString;
use std::io::IsTerminal;

use clap::ValueEnum;
use console::{Style, style};

/// When to use colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Color {
    /// On a terminal or if `CLICOLOR_FORCE` is set, unless `NO_COLOR` is set
    Auto,
    Always,
    Never,
}

impl Color {
    /// Applies the choice to all later output on stdout and stderr.
    pub(crate) fn choose(self) {
        let variable = |name: &str| std::env::var_os(name);
        console::set_colors_enabled(self.is_enabled(variable, std::io::stdout().is_terminal()));
        console::set_colors_enabled_stderr(self.is_enabled(variable, std::io::stderr().is_terminal()));
    }

    /// Follows the conventions of no-color.org and bixense.com/clicolors. An empty variable counts as unset.
    fn is_enabled(self, variable: impl Fn(&str) -> Option<OsString>, terminal: bool) -> bool {
        let variable = |name| variable(name).filter(|value| !value.is_empty());
        let is = |name, word: &str| variable(name).is_some_and(|value| value == word);
        match self {
            Color::Always => true,
            Color::Never => false,
            Color::Auto if variable("NO_COLOR").is_some() => false,
            Color::Auto if variable("CLICOLOR_FORCE").is_some() && !is("CLICOLOR_FORCE", "0") => true,
            Color::Auto => terminal && !is("CLICOLOR", "0") && !is("TERM", "dumb"),
        }
    }
}

/// Colours `text` by the state in its first word: green if healthy, yellow if waiting, red if it needs
/// attention.
pub(crate) fn state(text: &str) -> String {
    const HEALTHY: [&str; 8] =
        ["ready", "ok", "delivered", "completed", "done", "reserved", "empty", "discarded"];
    const WAITING: [&str; 14] = [
        "pending",
        "waiting",
        "unknown",
        "warning",
        "retried",
        "retrying",
        "unrouted",
        "released",
        "extended",
        "standby",
        "starting",
        "draining",
        "blocked",
        "in_progress",
    ];
    const FAILED: [&str; 10] = [
        "error",
        "held",
        "quarantined",
        "parked",
        "parked_again",
        "lost",
        "unreserved",
        "failed",
        "down",
        "stopped",
    ];
    let (words, not_ready) = match text.strip_prefix("not ready: ") {
        Some(reason) => (reason, true),
        None => (text, false),
    };
    let word = words.trim_end().split([' ', ':', ';']).next().unwrap_or_default();
    if HEALTHY.contains(&word) {
        Style::new().green().apply_to(text).to_string()
    } else if WAITING.contains(&word) {
        Style::new().yellow().apply_to(text).to_string()
    } else if FAILED.contains(&word) || not_ready {
        error(text)
    } else {
        text.to_owned()
    }
}

/// Colours a problem that needs attention.
pub(crate) fn error(text: &str) -> String {
    Style::new().red().apply_to(text).to_string()
}

/// Highlights a column title or property name.
pub(crate) fn title(text: &str) -> String {
    style(text).bold().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_and_environment_decide_on_colour() {
        let check = |color: Color, variables: &[(&str, &str)], terminal, expected| {
            let variable = |name: &str| {
                variables.iter().find(|(found, _)| *found == name).map(|(_, value)| OsString::from(value))
            };
            assert_eq!(color.is_enabled(variable, terminal), expected, "{color:?} {variables:?} {terminal}");
        };
        check(Color::Auto, &[], true, true);
        check(Color::Auto, &[], false, false);
        check(Color::Auto, &[("NO_COLOR", "1"), ("CLICOLOR_FORCE", "1")], true, false);
        check(Color::Auto, &[("NO_COLOR", "")], true, true);
        check(Color::Auto, &[("CLICOLOR_FORCE", "1")], false, true);
        check(Color::Auto, &[("CLICOLOR_FORCE", "0")], false, false);
        check(Color::Auto, &[("CLICOLOR", "0")], true, false);
        check(Color::Auto, &[("TERM", "dumb")], true, false);
        check(Color::Always, &[("NO_COLOR", "1")], false, true);
        check(Color::Never, &[("CLICOLOR_FORCE", "1")], true, false);
    }
}
