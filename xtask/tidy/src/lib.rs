//! `cargo xtask tidy`: checks the repository layout, dependency boundaries and import cycles.

mod cycles;
mod imports;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use xtask::workspace::files;

/// The entries allowed in the repository root.
const TOP: &[&str] = &[
    ".cargo",
    ".ci",
    ".config",
    ".github",
    ".clippy.toml",
    ".gitattributes",
    ".gitignore",
    ".rustfmt.toml",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "crates",
    "docs",
    "sql",
    "testenv",
    "xtask",
];
/// Forbidden strings with their reasons. Each is split in two, so that this file does not match.
const BANNED: [(&str, &str, &str); 4] = [
    ("/wo", "rk/", "a machine-specific path"),
    ("/ro", "ot/", "a machine-specific path"),
    ("#[ign", "ore", "a test that does not run"),
    ("#[allow", "(", "a lint switched off without a reason"),
];
/// This file has the only ignored test, which tells the user of plain `cargo test` about the other tests.
const IGNORED_TEST: (&str, &str) = ("xtask/tasks/src/test/plain.rs", "#[ign");
/// Manifests and the dependencies that they must not contain.
const FORBIDDEN_DEPENDENCIES: [(&str, &str); 9] = [
    // ring is the only TLS crypto provider.
    ("Cargo.lock", "aws-lc"),
    ("testenv/Cargo.toml", "postrider"),
    ("xtask/Cargo.toml", "postrider"),
    ("xtask/demo/Cargo.toml", "postrider"),
    ("xtask/tasks/Cargo.toml", "postrider"),
    // Every command waits until this package is built.
    ("xtask/Cargo.toml", "testenv"),
    ("crates/relay/Cargo.toml", "tokio"),
    ("crates/rabbitmq/Cargo.toml", "postgres"),
    ("crates/inbox/Cargo.toml", "postrider-relay"),
];

/// Checks every file that Git does not ignore.
pub fn check(root: &Path) -> Result<()> {
    let mut broken = Vec::new();
    let mut sources = BTreeMap::new();
    for path in files(root)? {
        let top = path.split('/').next().unwrap_or_default();
        if !TOP.contains(&top) {
            broken.push(format!("{path}: {top} is not allowed in the repository root"));
        }
        // Skip binary files.
        let Ok(text) = fs::read_to_string(root.join(&path)) else { continue };
        broken.extend(violations(&path, &text));
        if Path::new(&path).extension().is_some_and(|ending| ending == "rs") {
            sources.insert(path, text);
        }
    }
    broken.extend(cycles::violations(&sources));
    if !broken.is_empty() {
        bail!("pass the tidy check:\n{}", broken.join("\n"));
    }
    Ok(())
}

/// Lists the violations in one file.
fn violations(path: &str, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        for (first, second, why) in BANNED {
            if line.contains(&format!("{first}{second}")) && (path, first) != IGNORED_TEST {
                violations.push(format!("{path}:{number}: {first}{second} is {why}"));
            }
        }
    }
    violations.extend(doctests_without_gate(text).map(|number| {
        format!("{path}:{number}: a doctest that uses servers must be `no_run` without the feature all-tests")
    }));
    for (manifest, word) in FORBIDDEN_DEPENDENCIES {
        let dependency = |line: &str| line.starts_with(word) || line.contains(&format!("\"{word}"));
        if path == manifest && text.lines().any(dependency) {
            violations.push(format!("{path}: must not depend on {word}"));
        }
    }
    // A method call needs no import, so it would hide a dependency from the check of the folders' order.
    if let Some(file) = path.strip_prefix("crates/postgres/src/")
        && !file.starts_with("connect")
        && text.lines().any(|line| line == "impl Admin {")
    {
        violations.push(format!("{path}: only connect may add methods to Admin"));
    }
    violations
}

/// The numbers of the lines on which a doctest uses the harness, although plain `cargo test` would run it.
fn doctests_without_gate(text: &str) -> impl Iterator<Item = usize> {
    let mut last_fence = "";
    (1..).zip(text.lines()).filter_map(move |(number, line)| {
        if line.contains("```") {
            last_fence = line;
        }
        let is_hidden_code = ["/// #", "//! #"].iter().any(|start| line.trim_start().starts_with(start));
        (is_hidden_code && line.contains("testenv::") && !last_fence.contains("no_run")).then_some(number)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(path: &str, text: &str, expected: usize) {
        assert_eq!(violations(path, text).len(), expected, "{path}: {text}");
    }

    #[test]
    fn broken_rules_are_found() {
        check("crates/relay/src/lib.rs", "fn fine() {}", 0);
        check("README.md", concat!("cd /wo", "rk/main\n", "cd /ro", "ot/main"), 2);
        check("testenv/tests/link.rs", concat!("#[ign", "ore = \"slow\"]"), 1);
        check("crates/inbox/src/lib.rs", "/// ```\n/// # testenv::start();", 1);
        check("crates/inbox/src/lib.rs", "#[doc = \"```no_run\"]\n/// # testenv::start();", 0);
        check("testenv/Cargo.toml", "[package]\nname = \"testenv\"\ntokio.workspace = true", 0);
        check("testenv/Cargo.toml", "postrider-relay.workspace = true", 1);
        check("crates/relay/Cargo.toml", "description = \"no tokio\"\nserde_json.workspace = true", 0);
        check("crates/relay/Cargo.toml", "tokio.workspace = true", 1);
        check("crates/postgres/src/connect/hosts.rs", "impl Admin {", 0);
        check("crates/postgres/src/prune/inbox.rs", "impl Admin {", 1);
    }
}
