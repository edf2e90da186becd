//! Prints a list whose elements can be large, as a JSON array or as paragraphs.

use postrider_terminal::print;
use serde::Serialize;

/// A short list is printed only at its end, so that a slow reader such as a pager keeps nothing open on a server.
pub(crate) struct Listing {
    json: bool,
    is_empty: bool,
    unprinted: String,
}

impl Listing {
    pub(crate) fn new(json: bool) -> Self {
        Self { json, is_empty: true, unprinted: String::new() }
    }

    /// Adds an element. `text` formats it if the output is not JSON.
    pub(crate) fn push<T: Serialize>(
        &mut self,
        element: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        self.unprinted += match (self.json, self.is_empty) {
            (true, true) => "[\n",
            (true, false) => ",\n",
            (false, true) => "",
            (false, false) => "\n",
        };
        self.is_empty = false;
        let text = if self.json { serde_json::to_string(element)? } else { text(element) };
        if self.unprinted.len() + text.len() <= CONTENT_BYTES {
            self.unprinted += &text;
            return Ok(());
        }
        print(&std::mem::take(&mut self.unprinted))?;
        print(&text)
    }

    /// Prints the rest.
    pub(crate) fn end(self) -> anyhow::Result<()> {
        let end = match (self.json, self.is_empty) {
            (true, true) => "[]\n",
            (true, false) => "\n]\n",
            (false, _) => "",
        };
        print(&(self.unprinted + end))
    }
}

/// How much of the events' content a command holds at a time. A larger event is held alone.
pub(crate) const CONTENT_BYTES: usize = 8 << 20;
