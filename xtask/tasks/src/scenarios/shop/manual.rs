//! Reads the commands and the excerpts of `docs/shop.md`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

pub(super) struct Manual(String);

impl Manual {
    pub(super) fn read(root: &Path) -> Result<Self> {
        Ok(Self(fs::read_to_string(root.join("docs/shop.md")).context("read docs/shop.md")?))
    }

    /// The first shell block under a heading.
    pub(super) fn commands(&self, heading: &str) -> Result<&str> {
        let section = self.0.split_once(&format!("## {heading}\n")).map(|(_, rest)| rest);
        let block = section.and_then(|section| blocks(section, "sh").next());
        block.with_context(|| format!("find the commands under {heading:?} in docs/shop.md"))
    }

    /// Fails unless the code that the page quotes is in the services' files.
    pub(super) fn check_excerpts(&self, root: &Path) -> Result<()> {
        for (syntax, file) in [("python", "docs/shop/orders.py"), ("ts", "docs/shop/payments.mts")] {
            let code = fs::read_to_string(root.join(file)).with_context(|| format!("read {file}"))?;
            for excerpt in blocks(&self.0, syntax) {
                ensure!(code.contains(excerpt), "find this excerpt of docs/shop.md in {file}:\n{excerpt}");
            }
        }
        Ok(())
    }
}

fn blocks<'a>(text: &'a str, syntax: &'a str) -> impl Iterator<Item = &'a str> {
    text.split("```").filter_map(move |part| part.strip_prefix(syntax)?.strip_prefix('\n'))
}
