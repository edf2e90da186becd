//! Extracts code examples from the documentation so that tests can run them.

use anyhow::{Context as _, Result, ensure};

/// A section of the manual.
pub(crate) struct Section(String);

impl Section {
    /// Finds a section of a page in `docs/` by its heading.
    pub(crate) fn find(page: &str, heading: &str) -> Result<Self> {
        let manual = format!("{}/../../docs/{page}", env!("CARGO_MANIFEST_DIR"));
        let manual = std::fs::read_to_string(manual).context("read the manual")?;
        let title = format!("{heading}\n");
        let section = manual.split("\n## ").find(|section| section.starts_with(&title));
        Ok(Self(section.with_context(|| format!("find the section {heading}"))?.to_owned()))
    }

    /// The section's code blocks in `language`. Fails if there are none.
    pub(crate) fn code_blocks(&self, language: &str) -> Result<Vec<&str>> {
        let fence = format!("```{language}\n");
        let behind = self.0.split(&fence).skip(1);
        let blocks: Vec<&str> = behind.filter_map(|text| text.split("```").next()).collect();
        ensure!(!blocks.is_empty(), "expected {language} in the manual");
        Ok(blocks)
    }

    /// The language and the text of each code block, in their order.
    pub(crate) fn all_code_blocks(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'))
    }

    /// The section's only code block in `language`.
    pub(crate) fn code_block(&self, language: &str) -> Result<&str> {
        let blocks = self.code_blocks(language)?;
        ensure!(blocks.len() == 1, "expected exactly one {language} block");
        Ok(blocks[0])
    }
}
