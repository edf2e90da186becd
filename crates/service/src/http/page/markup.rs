//! An HTML builder that prevents injection: markup must be a `&'static str`, and everything else is escaped.

use std::fmt::{self, Display, Write as _};

use postrider_relay::is_hidden;

/// An HTML document under construction.
#[derive(Debug, Default)]
pub(super) struct Markup(String);

impl Markup {
    /// Adds markup.
    pub(super) fn tag(&mut self, markup: &'static str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Adds escaped text, which is also safe in a quoted attribute. Invisible characters other than newlines
    /// are shown as escape sequences.
    pub(super) fn text(&mut self, text: impl Display) -> &mut Self {
        write!(Escaped(&mut self.0), "{text}").expect("writing to a String cannot fail");
        self
    }

    /// Like [`Self::text`], but shows what is between two backticks as code.
    pub(super) fn prose(&mut self, mut text: &str) -> &mut Self {
        while let Some((before, rest)) = text.split_once('`')
            && let Some((code, after)) = rest.split_once('`')
        {
            self.text(before).tag("<code>").text(code).tag("</code>");
            text = after;
        }
        self.text(text)
    }

    pub(super) fn finish(self) -> String {
        self.0
    }
}

struct Escaped<'a>(&'a mut String);

impl fmt::Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            match character {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                '\'' => self.0.push_str("&#39;"),
                '\n' => self.0.push('\n'),
                _ if is_hidden(character) => self.0.extend(character.escape_default()),
                _ => self.0.push(character),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_of_backticks_become_code() {
        let mut page = Markup::default();
        page.prose("run `a <b>` or `c`, not `d");
        assert_eq!(page.finish(), "run <code>a &lt;b&gt;</code> or <code>c</code>, not `d");
    }

    #[test]
    fn text_is_escaped() {
        let mut page = Markup::default();
        page.tag("<p title=\"").text("\" onclick='x' & so").tag("\">").text("</p><script>\n\u{202e}é\0");
        assert_eq!(
            page.finish(),
            "<p title=\"&quot; onclick=&#39;x&#39; &amp; so\">&lt;/p&gt;&lt;script&gt;\n\\u{202e}é\\u{0}"
        );
    }
}
