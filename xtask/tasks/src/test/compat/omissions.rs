//! Lists the tests of a release that `cargo xtask compat` leaves out, and why.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::semver::RELEASE;

/// A test of [`RELEASE`] that pins a result which has since been corrected.
struct Corrected {
    /// The test's file below `crates/inbox/clients`, or `None` for a test that is written in Rust.
    file: Option<&'static str>,
    /// The test's name. That of a Rust test begins with its modules.
    name: &'static str,
    /// Why the result was wrong. `docs/upgrading.md` must describe the change.
    reason: &'static str,
}

/// Empty this list after a release.
const CORRECTED: &[Corrected] = &[
    Corrected {
        file: Some("node/tests/nested.mjs"),
        name: "Postgres.js rolls back a step that its handler aborts before it returns",
        reason: "a nested transaction that rolls back after its handler has returned fails the attempt",
    },
    Corrected {
        file: Some("node/tests/nested.mjs"),
        name: "Postgres.js rolls back a step that is aborted during a statement",
        reason: "a nested transaction that rolls back after its handler has returned fails the attempt",
    },
    Corrected {
        file: Some("node/tests/nested.mjs"),
        name: "Postgres.js does not wait for ever for a step that polls",
        reason: "a nested transaction that does not finish fails the attempt, and is not committed in part",
    },
    Corrected {
        file: None,
        name: "frameworks::faststream",
        reason: "the manual's example can stall at its start, because FastStream ignores an early delivery",
    },
];

/// The Rust tests whose names begin with one of these are left out of every release.
const ALWAYS_OMITTED: &[&str] = &[
    // These tests need the Git history, which the copy lacks.
    "conformance::released::",
    // These tests are about the newest versions of other packages, and about installing from a clone.
    "git_urls::go",
    "git_urls::pip",
    "newest::",
    "packages::java_packages_",
    // These tests repeat the libraries' own tests on other runtimes.
    "oldest::",
    // These long tests repeat scenarios that also run in a shorter form.
    "conformance::catching_up::every_",
    "conformance::complement::",
    "conformance::synchronous_commit::sessions_stay_bounded",
];

/// Java's tests are in the library's package and import nothing from it. These are the ones about its private classes.
const PRIVATE_JAVA_TESTS: [&str; 7] = [
    "/AcknowledgementsTest.java",
    "/DeadlinesTest.java",
    "/DecisionsTest.java",
    "/JudgeTest.java",
    "/RoutesTest.java",
    "/StoredPropertiesTest.java",
    "/UrlsTest.java",
];

/// Whether a test in another language than Rust imports a private module, which any release may change.
pub(super) fn is_private(path: &str, text: &str) -> bool {
    let mut lines = text.lines();
    match path.rsplit('.').next() {
        // Tests of the public interface import their fixtures from this file.
        _ if path.ends_with("/test_adapters.py") => false,
        // This file repeats tests of private modules with older drivers.
        _ if path.ends_with("/test_oldest.py") => true,
        Some("py") => lines
            .any(|line| line.starts_with("from postrider") && (line.contains("._") || line.contains(" _"))),
        Some("mjs") => lines.any(|line| line.contains(" from '../dist/")),
        Some("go") => path.ends_with("_test.go") && lines.any(|line| line == "package inbox"),
        _ => PRIVATE_JAVA_TESTS.iter().any(|name| path.ends_with(name)),
    }
}

/// Whether a Rust test is left out.
pub(super) fn is_omitted(release: &str, test: &str) -> bool {
    ALWAYS_OMITTED.iter().any(|prefix| test.starts_with(prefix))
        || corrected(release).iter().any(|it| it.file.is_none() && it.name == test)
}

/// Prints the corrected tests, and hides those in `clients` from their test runners.
pub(super) fn disable_corrected_tests(release: &str, clients: &Path) -> Result<()> {
    for Corrected { file, name, reason } in corrected(release) {
        eprintln!("left out     {name}: {reason}");
        let Some(file) = file else { continue };
        let path = clients.join(file);
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        fs::write(&path, disable(&text, name)?).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

fn corrected(release: &str) -> &'static [Corrected] {
    if release == RELEASE { CORRECTED } else { &[] }
}

/// The test's code stays in the file, because the compilers and linters refuse unused imports.
fn disable(text: &str, name: &str) -> Result<String> {
    let disabled = text
        .replace(&format!("def {name}("), &format!("def _{name}("))
        .replace(&format!("test('{name}'"), &format!("test.skip('{name}'"))
        .replace(&format!("it('{name}'"), &format!("it.skip('{name}'"))
        .replace(&format!("func {name}("), &format!("func _{name}("))
        .replace(&format!("@Test\n    void {name}("), &format!("void {name}("));
    ensure!(disabled != text, "find the test {name:?}: update its entry in {}", file!());
    Ok(disabled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tests_of_private_modules_are_recognised() {
        for (path, text, expected) in [
            ("test_a.py", "from postrider._handling.job import Job", true),
            ("test_a.py", "from postrider import _urls", true),
            ("test_a.py", "from postrider.aio import cancel_timer", false),
            ("a.test.mjs", "import { Job } from '../dist/job.js';", true),
            ("a.test.mjs", "import { Inbox } from 'postrider';", false),
            ("a_test.go", "package inbox", true),
            ("a_test.go", "package inbox_test", false),
            ("postrider/JudgeTest.java", "", true),
            ("postrider/ProcessorTest.java", "", false),
        ] {
            assert_eq!(is_private(path, text), expected, "{path}: {text}");
        }
    }

    #[test]
    fn only_the_named_test_is_disabled() -> Result<()> {
        assert_eq!(disable("def test_a(): def test_ab():", "test_a")?, "def _test_a(): def test_ab():");
        assert_eq!(disable("test('a', f); test('a b', f);", "a")?, "test.skip('a', f); test('a b', f);");
        assert_eq!(disable("it('a', f); it('a b', f);", "a")?, "it.skip('a', f); it('a b', f);");
        assert_eq!(disable("func TestA(t) func TestAB(t)", "TestA")?, "func _TestA(t) func TestAB(t)");
        assert_eq!(disable("    @Test\n    void a() {", "a")?, "    void a() {");
        assert!(disable("def test_ab():", "test_a").is_err());
        Ok(())
    }
}
