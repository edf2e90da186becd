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
const ADJUSTED: &[Adjusted] = &[];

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
