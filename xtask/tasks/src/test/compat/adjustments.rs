//! Updates the numbers of requests that a release's tests expect, so that `cargo xtask compat` can run the rest of those tests.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::semver::RELEASE;

/// A test file of [`RELEASE`] that pins the requests which a library sends.
struct Adjusted {
    /// The file's path below `crates/inbox`.
    file: &'static str,
    /// Each released text, which must occur once, and its replacement.
    replacements: &'static [(&'static str, &'static str)],
    /// Why the requests have changed. `docs/upgrading.md` must describe the change.
    reason: &'static str,
}

/// Empty this list after a release.
const ADJUSTED: &[Adjusted] = &[
    Adjusted {
        file: "tests/clients/conformance/orms.rs",
        replacements: &[
            ("sqlalchemy: 12;", "sqlalchemy: 14;"),
            ("sqlalchemy_asyncio: 9;", "sqlalchemy_asyncio: 11;"),
            ("spring: 7;", "spring: 9;"),
            ("database_sql: 7;", "database_sql: 9;"),
            ("jpa: 8;", "jpa: 10;"),
        ],
        reason: PROOF_IN_TRANSACTION,
    },
    Adjusted {
        file: "clients/go/inbox/commits_test.go",
        replacements: &[(r#"{"I": {}, "IT": {toStandby: true}}"#, r#"{"T": {toStandby: true}}"#)],
        reason: PROOF_IN_TRANSACTION,
    },
    Adjusted {
        file: "clients/java/src/test/java/postrider/SpringHooksTest.java",
        replacements: &[
            ("List.of(false), subject", "List.of(true), subject"),
            (r#"subject.insteadOfQuestion.add("select 'unknown'");"#, "subject.insteadOfQuestion.clear();"),
            ("List.of(false, false, true)", "List.of(true, true)"),
        ],
        reason: PROOF_IN_TRANSACTION,
    },
];

const PROOF_IN_TRANSACTION: &str = "behind a pooler, the question about a commit needs a transaction";

/// Edits the release's tests in `inbox`, which is the copy of `crates/inbox`.
pub(super) fn apply(release: &str, inbox: &Path) -> Result<()> {
    if release != RELEASE {
        return Ok(());
    }
    for Adjusted { file, replacements, reason } in ADJUSTED {
        eprintln!("adjusted     {file}: {reason}");
        let path = inbox.join(file);
        let mut text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        for (old, new) in *replacements {
            ensure!(
                text.matches(old).count() == 1,
                "find {old:?} once in {file}: update its entry in {}",
                file!()
            );
            text = text.replace(old, new);
        }
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
