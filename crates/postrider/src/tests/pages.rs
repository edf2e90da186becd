//! Reads the pages in `docs/`.

use std::path::{Path, PathBuf};

pub(super) fn path(name: &str) -> PathBuf {
    // Prefer the run-time value, which is also correct if the test binary was built in another checkout.
    let package = std::env::var("CARGO_MANIFEST_DIR").unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&package).join("../../docs").join(name)
}

pub(super) fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("read docs/{name}: {error}"))
}

/// Returns the text under a second-level heading.
pub(super) fn section(name: &str, heading: &str) -> String {
    let page = read(name);
    let text = page.split("\n## ").find_map(|section| section.strip_prefix(heading)?.strip_prefix('\n'));
    text.unwrap_or_else(|| panic!("docs/{name} has no section {heading:?}")).to_owned()
}
