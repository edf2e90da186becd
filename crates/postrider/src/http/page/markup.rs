//! HTML in the making.
//!
//! Invariant: markup is only what stands in this program's source; whatever comes from elsewhere is text, and cannot
//! become markup.

use std::fmt::{self, Display, Write as _};

use crate::output::table::is_hidden;

/// A piece of a page.
#[derive(Debug, Default)]
pub(super) struct Markup(String);

impl Markup {
    /// Adds markup.
    pub(super) fn tag(&mut self, markup: &'static str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Adds text, also inside of an attribute's double quotes. What is hidden is written out, but for the ends of lines.
    pub(super) fn text(&mut self, text: impl Display) -> &mut Self {
        write!(Escaped(&mut self.0), "{text}").expect("text takes text");
        self
    }

    /// The page.
    pub(super) fn finish(self) -> String {
        self.0
    }
}

struct Escaped<'a>(&'a mut String);

impl fmt::Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for letter in text.chars() {
            match letter {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                '\'' => self.0.push_str("&#39;"),
                '\n' => self.0.push('\n'),
                _ if is_hidden(letter) => self.0.extend(letter.escape_default()),
                _ => self.0.push(letter),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_becomes_markup() {
        let mut page = Markup::default();
        page.tag("<p title=\"").text("\" onclick='x' & so").tag("\">").text("</p><script>\n\u{202e}é\0");
        assert_eq!(
            page.finish(),
            "<p title=\"&quot; onclick=&#39;x&#39; &amp; so\">&lt;/p&gt;&lt;script&gt;\n\\u{202e}é\\u{0}"
        );
    }
}
