//! Extracts code examples from the documentation so that tests can run them.

use anyhow::{Context as _, Result, ensure};

/// A section of the manual.
pub(crate) struct Section(String);

impl Section {
    /// The one with this heading.
    pub(crate) fn of_manual(heading: &str) -> Result<Self> {
        let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");
        let manual = std::fs::read_to_string(manual).context("read the manual")?;
        let begins = format!("{heading}\n");
        let section = manual.split("\n## ").find(|section| section.starts_with(&begins));
        Ok(Self(section.with_context(|| format!("find the section {heading}"))?.to_owned()))
    }

    /// Its pieces of code in a language, never none.
    pub(crate) fn code_blocks(&self, language: &str) -> Result<Vec<&str>> {
        let fence = format!("```{language}\n");
        let behind = self.0.split(&fence).skip(1);
        let pieces: Vec<&str> = behind.filter_map(|text| text.split("```").next()).collect();
        ensure!(!pieces.is_empty(), "find {language} in the manual");
        Ok(pieces)
    }

    /// The only one.
    pub(crate) fn code_block(&self, language: &str) -> Result<&str> {
        let pieces = self.code_blocks(language)?;
        ensure!(pieces.len() == 1, "find one piece of {language} in the manual");
        Ok(pieces[0])
    }
}
