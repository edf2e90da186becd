//! Writes text and JSON to stdout and messages to stderr. The submodules format the text.

pub mod color;
pub mod payload;
pub mod progress;
pub mod report;
pub mod screen;
pub mod signals;
pub mod suggest;
pub mod table;

use std::io::{ErrorKind, Write};

use anyhow::Context;
use serde::Serialize;

use self::progress::suspend_bar;
use self::table::escape_lines;

/// Writes to stdout. A closed pipe, as with `| head`, is not an error.
pub fn print(text: &str) -> anyhow::Result<()> {
    print_while_open(text).map(drop)
}

/// Writes to stdout and returns false if the pipe is closed, so that a streaming command can stop.
pub fn print_while_open(text: &str) -> anyhow::Result<bool> {
    if report::is_open() {
        print_stderr(text.trim_end());
        return Ok(true);
    }
    match suspend_bar(|| std::io::stdout().write_all(text.as_bytes())) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error).context("write to stdout"),
    }
}

/// Writes a message and a newline to stderr, ignoring write errors.
///
/// Control characters are escaped, because server errors can quote untrusted text.
pub fn print_stderr(text: &str) {
    let _ = suspend_bar(|| std::io::stderr().write_all(escape_lines(text).as_bytes()));
}

/// Like [`print_stderr`], but prefixes the message with the name of the program.
pub fn notice(message: &str) {
    print_stderr(&format!("postrider: {message}"));
}

/// Prints one JSON document.
pub fn print_json(document: &impl Serialize) -> anyhow::Result<()> {
    print(&(serde_json::to_string_pretty(document)? + "\n"))?;
    Ok(())
}

/// A JSON array that is printed incrementally, one element per line.
#[derive(Default)]
pub struct JsonArray {
    /// The opening bracket has been printed.
    begun: bool,
}

impl JsonArray {
    /// Prints the next elements.
    pub fn print(&mut self, elements: &[impl Serialize]) -> anyhow::Result<()> {
        let mut text = String::new();
        for element in elements {
            text += if self.begun { ",\n" } else { "[\n" };
            text += &serde_json::to_string(element)?;
            self.begun = true;
        }
        print(&text)
    }

    /// Closes the array.
    pub fn end(self) -> anyhow::Result<()> {
        print(if self.begun { "\n]\n" } else { "[]\n" })
    }
}
