//! Whether what is printed has colours, and which: one decision for logs, tables and pages.

use std::ffi::OsString;
use std::io::IsTerminal;

use clap::ValueEnum;
use console::{Style, style};

/// When to use colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Color {
    /// On a terminal, unless `NO_COLOR` is set; elsewhere if `CLICOLOR_FORCE` is
    Auto,
    Always,
    Never,
}

impl Color {
    /// From here on, stdout and stderr are printed so.
    pub(crate) fn choose(self) {
        let variable = |name: &str| std::env::var_os(name);
        console::set_colors_enabled(self.wanted(variable, std::io::stdout().is_terminal()));
        console::set_colors_enabled_stderr(self.wanted(variable, std::io::stderr().is_terminal()));
    }

    /// The variables are those of no-color.org and bixense.com/clicolors; an empty one is none.
    fn wanted(self, variable: impl Fn(&str) -> Option<OsString>, terminal: bool) -> bool {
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

/// The same text in the colour of the state that its first word names, if it names one: green is well, yellow waits,
/// red is for a person.
pub(crate) fn state(text: &str) -> String {
    const WELL: [&str; 8] =
        ["ready", "ok", "delivered", "completed", "done", "reserved", "empty", "discarded"];
    const WAITS: [&str; 10] = [
        "warning",
        "retried",
        "unrouted",
        "released",
        "extended",
        "standby",
        "starting",
        "draining",
        "blocked",
        "in_progress",
    ];
    const WRONG: [&str; 9] =
        ["error", "held", "quarantined", "parked", "parked_again", "lost", "unreserved", "failed", "down"];
    let (words, not_ready) = match text.strip_prefix("not ready: ") {
        Some(reason) => (reason, true),
        None => (text, false),
    };
    let word = words.trim_end().split([' ', ':', ';']).next().unwrap_or_default();
    if WELL.contains(&word) {
        Style::new().green().apply_to(text).to_string()
    } else if WAITS.contains(&word) {
        Style::new().yellow().apply_to(text).to_string()
    } else if WRONG.contains(&word) || not_ready {
        wrong(text)
    } else {
        text.to_owned()
    }
}

/// Something that a person must look at.
pub(crate) fn wrong(text: &str) -> String {
    Style::new().red().apply_to(text).to_string()
}

/// A title, or the name of a property.
pub(crate) fn title(text: &str) -> String {
    style(text).bold().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_have_their_way() {
        let check = |color: Color, variables: &[(&str, &str)], terminal, expected| {
            let variable = |name: &str| {
                variables.iter().find(|(found, _)| *found == name).map(|(_, value)| OsString::from(value))
            };
            assert_eq!(color.wanted(variable, terminal), expected, "{color:?} {variables:?} {terminal}");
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
