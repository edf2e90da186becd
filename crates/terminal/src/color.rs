//! Decides whether logs and tables use colour, and assigns colours to states.

use clap::ValueEnum;
use console::{Style, style};

/// When to use colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[expect(missing_docs, reason = "doc comments would become a list in the help of `--color`")]
pub enum Color {
    /// On a terminal or if `CLICOLOR_FORCE` is set, unless `NO_COLOR` is set
    Auto,
    Always,
    Never,
}

impl Color {
    /// Applies the choice to all later output on stdout and stderr. `console` detects terminals by itself.
    pub fn choose(self) {
        let is_enabled = match self {
            Color::Always => true,
            Color::Never => false,
            // `console` would let `CLICOLOR_FORCE` override it.
            Color::Auto if std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()) => false,
            Color::Auto => return,
        };
        console::set_colors_enabled(is_enabled);
        console::set_colors_enabled_stderr(is_enabled);
    }
}

/// Colours `text` by the state in its first word: green if healthy, yellow if waiting, red if it needs
/// attention.
pub fn state(text: &str) -> String {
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
pub fn error(text: &str) -> String {
    Style::new().red().apply_to(text).to_string()
}

/// Highlights a column title or property name.
pub fn title(text: &str) -> String {
    style(text).bold().to_string()
}
