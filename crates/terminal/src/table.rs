//! Formats tables and the values in them. Tables are aligned on a terminal and tab-separated otherwise.

use std::io::IsTerminal;

use console::{measure_text_width, truncate_str};
use postrider_relay::{Quotes, is_hidden};

use crate::color::{state, title};
use crate::print;

/// The column titles.
type Header = &'static [&'static str];

/// Prints a header and its rows to stdout.
pub fn print_table(header: Header, rows: impl Iterator<Item = Vec<String>>) -> anyhow::Result<()> {
    print(&Table::new(header).render(&rows.collect::<Vec<_>>()))
}

/// The columns whose values are coloured by state.
const STATES: [&str; 5] = ["state", "status", "became", "wal", "verdict"];

/// Cells that are wider than this many columns are truncated on a terminal.
const CELL_MAX: usize = 60;

/// A table that is printed in batches of rows. Columns can grow between batches but never shrink.
pub struct Table {
    terminal: bool,
    header: Header,
    header_printed: bool,
    widths: Vec<usize>,
}

impl Table {
    /// Creates a table in the format that suits stdout.
    pub fn new(header: Header) -> Self {
        Self::with_format(std::io::stdout().is_terminal(), header)
    }

    fn with_format(terminal: bool, header: Header) -> Self {
        let widths = header.iter().map(|title| title.len()).collect();
        Self { terminal, header, header_printed: false, widths }
    }

    /// Formats a batch of rows, preceded by the header on the first call.
    pub fn render(&mut self, rows: &[Vec<String>]) -> String {
        for row in rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = (*width).max(measure_text_width(cell).min(CELL_MAX));
            }
        }
        let mut text = String::new();
        if !self.header_printed {
            self.header_printed = true;
            text += &self.line(self.header, |_, cell| title(cell));
            if self.terminal {
                let rules: Vec<_> = self.widths.iter().map(|width| "─".repeat(*width)).collect();
                text += &(rules.join("  ") + "\n");
            }
        }
        let is_state = |column: usize| STATES.contains(&self.header[column]);
        let paint = |column, cell: &str| if is_state(column) { state(cell) } else { cell.to_owned() };
        rows.iter().fold(text, |text, row| text + &self.line(row, paint))
    }

    fn line(&self, row: &[impl AsRef<str>], paint: impl Fn(usize, &str) -> String) -> String {
        if !self.terminal {
            let cells = row.iter().enumerate().map(|(column, cell)| paint(column, cell.as_ref()));
            return cells.collect::<Vec<_>>().join("\t") + "\n";
        }
        let mut line = String::new();
        // Padding is deferred to avoid trailing spaces.
        let mut padding = 0;
        for (column, (cell, width)) in row.iter().zip(&self.widths).enumerate() {
            let cell = truncate_str(cell.as_ref(), CELL_MAX, "…");
            if !cell.is_empty() {
                line += &" ".repeat(std::mem::take(&mut padding));
                line += &paint(column, &cell);
            }
            padding += width.saturating_sub(measure_text_width(&cell)) + 2;
        }
        line + "\n"
    }
}

/// Escapes invisible characters, so that untrusted text cannot break a table, move the cursor or change the
/// text direction.
pub fn escape(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut escaped, character| {
        if is_hidden(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
        escaped
    })
}

/// Like [`escape`], but keeps line breaks and appends a newline.
pub fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n") + "\n"
}

/// Formats name-value pairs as two aligned columns.
pub fn properties(lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let line = |(name, value): &(&str, String)| format!("{name:width$} {value}").trim_end().to_owned() + "\n";
    lines.iter().map(line).collect()
}

/// Formats a byte count with a unit on a terminal, and as a plain number otherwise.
pub fn size_cell(count: impl Into<i128>) -> String {
    if std::io::stdout().is_terminal() { bytes(count) } else { count.into().to_string() }
}

/// Formats a byte count with a unit, in powers of 1024.
pub fn bytes(count: impl Into<i128>) -> String {
    const UNITS: [&str; 5] = ["kB", "MB", "GB", "TB", "PB"];
    let count = count.into();
    if count.unsigned_abs() < 1024 {
        return format!("{count} B");
    }
    let mut unit = 0;
    let mut tenths = count * 10 / 1024;
    while tenths.abs() >= 10 * 1024 && unit + 1 < UNITS.len() {
        tenths /= 1024;
        unit += 1;
    }
    let sign = if count < 0 { "-" } else { "" };
    format!("{sign}{}.{} {}", tenths.abs() / 10, tenths.abs() % 10, UNITS[unit])
}

/// Formats a number with a noun in the singular or plural, such as `2 events`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats `None` as a dash.
pub fn or_dash(text: Option<impl ToString>) -> String {
    text.map_or_else(|| "-".to_owned(), |text| text.to_string())
}

/// Escapes untrusted text, and formats `None` as a dash.
pub fn escape_or_dash(text: Option<&str>) -> String {
    escape(text.unwrap_or("-"))
}

/// Lists names so that each can be pasted into a shell.
pub fn quoted_list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(|name| Quotes::Double.around(name)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_aligned_on_terminals_and_tab_separated_elsewhere() {
        let rows = [vec!["größe".to_owned(), "1 B".to_owned()], vec!["b".to_owned(), String::new()]];
        let table = |terminal| Table::with_format(terminal, &["slot", "lag"]);
        let mut aligned = table(true);
        assert_eq!(aligned.render(&rows), "slot   lag\n─────  ───\ngröße  1 B\nb\n");
        assert_eq!(aligned.render(&[vec!["c".to_owned(), "2 B".to_owned()]]), "c      2 B\n");
        let long = aligned.render(&[vec!["é".repeat(61), "x".to_owned()]]);
        assert_eq!(long, format!("{}…  x\n", "é".repeat(59)));
        let mut tabbed = table(false);
        assert_eq!(tabbed.render(&rows), "slot\tlag\ngröße\t1 B\nb\t\n");
        assert_eq!(tabbed.render(&[vec!["c".to_owned(), "2 B".to_owned()]]), "c\t2 B\n");
    }

    #[test]
    fn cells_are_aligned_by_their_width_on_the_screen() {
        let render = |cells: &[&str]| {
            let rows: Vec<_> = cells.iter().map(|cell| vec![(*cell).to_owned(), "x".to_owned()]).collect();
            Table::with_format(true, &["id", "n"]).render(&rows)
        };
        assert_eq!(
            render(&["注文", "e\u{301}", "📦"]),
            "id    n\n────  ─\n注文  x\ne\u{301}     x\n📦    x\n"
        );
        assert!(render(&[&"注".repeat(30)]).ends_with(&format!("\n{}  x\n", "注".repeat(30))));
        assert!(render(&[&"注".repeat(31)]).ends_with(&format!("\n{}…   x\n", "注".repeat(29))));
    }

    #[test]
    fn invisible_characters_are_escaped() {
        for (text, shown) in [
            ("a\tb\u{1b}[2Jé", "a\\tb\\u{1b}[2Jé"),
            ("\u{9b}31m", "\\u{9b}31m"),
            ("E-\u{202e}24", "E-\\u{202e}24"),
            ("\u{2066}a\u{2069}\u{200f}\u{61c}", "\\u{2066}a\\u{2069}\\u{200f}\\u{61c}"),
            ("a\u{200b}b\u{feff}\u{2028}\u{e0041}", "a\\u{200b}b\\u{feff}\\u{2028}\\u{e0041}"),
            ("größe שלום 日本 e\u{301}", "größe שלום 日本 e\u{301}"),
        ] {
            assert_eq!(escape(text), shown);
            assert_eq!(escape(shown), shown, "escaping is idempotent");
        }
        assert_eq!(escape_lines("what: why\n  cure: a\u{202e}\tb"), "what: why\n  cure: a\\u{202e}\\tb\n");
    }

    #[test]
    fn byte_counts_have_units() {
        for (count, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 kB"),
            (1_048_575, "1023.9 kB"),
            (16 << 20, "16.0 MB"),
            (-(3 << 30), "-3.0 GB"),
            (i64::MAX, "8191.9 PB"),
        ] {
            assert_eq!(bytes(count), text);
        }
    }
}
