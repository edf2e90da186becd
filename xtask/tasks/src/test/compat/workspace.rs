//! Assembles a copy of the checkout in which the tests, the examples, the dashboard and the manual are those of a release.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::{adjustments, omissions};

/// The name of the inbox's test program `real` in the copy. Cargo would otherwise build every crate's program of that name.
pub(super) const REAL: &str = "released";

const CLIENTS: &str = "crates/inbox/clients/";
/// Below [`CLIENTS`], the path of a test or an example contains one of these. All other files belong to the libraries.
const CLIENT_TESTS: [&str; 10] = [
    "/tests/",
    "/src/test/",
    ".Tests/",
    "_test.go",
    "go/internal/adapters",
    "go/internal/driver/",
    "/examples/",
    "/worker.",
    "/Worker.",
    "go/main.go",
];

/// Creates the copy below `parent` and returns its folder. Without `libraries`, it has the libraries of the working tree.
pub(super) fn assemble(
    root: &Path,
    parent: &Path,
    release: &str,
    libraries: Option<&str>,
) -> Result<PathBuf> {
    let released = files_of(root, release)?;
    let name = format!(
        "{}-{}",
        commit(root, release)?,
        libraries.map_or(Ok("today".to_owned()), |it| commit(root, it))?
    );
    let folder = parent.join(&name);
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| format!("remove {}", folder.display()))?;
    }
    fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;

    let mut current =
        libraries.map_or_else(|| xtask::workspace::files(root), |revision| files_of(root, revision))?;
    // A test of 0.10.0 takes everything in that folder for an SQL file.
    current.retain(|path| path != "sql/README.md");
    copy(root, libraries, &current, &folder)?;
    for path in current.iter().filter(|path| is_client_test(path)) {
        remove_test(&folder.join(path))?;
    }
    let restored: Vec<_> = released.into_iter().filter(|path| comes_from_the_release(path)).collect();
    copy(root, Some(release), &restored, &folder)?;

    let manifest = read(&folder.join("Cargo.toml"))?;
    let version = version_in(&manifest)?;
    let released_manifest = git(root, &["show", &format!("{release}:Cargo.toml")])?;
    for path in &restored {
        let file = folder.join(path);
        if file.extension().is_some_and(|extension| extension == "md") {
            raise_version(&file, version_in(&released_manifest)?, version)?;
        } else if is_client_test(path) && omissions::is_private(path, &read(&file)?) {
            remove_test(&file)?;
        }
    }
    omissions::disable_corrected_tests(release, &folder.join(CLIENTS))?;
    adjustments::apply(release, &folder.join("crates/inbox"))?;

    // In a shared target directory, only the version tells Cargo that these crates are not those of the checkout.
    let line = format!("\nversion = \"{version}");
    write(&folder.join("Cargo.toml"), &manifest.replacen(&line, &format!("{line}+{name}"), 1))?;
    run(Command::new("cp").args(["-pR", "real", REAL]).current_dir(folder.join("crates/inbox/tests")))?;
    // The Rust example installs the library from Git.
    git(&folder, &["init", "--quiet"])?;
    git(&folder, &["add", "--all"])?;
    let author = ["-c", "user.name=xtask", "-c", "user.email=xtask@localhost", "-c", "commit.gpgSign=false"];
    git(&folder, &[&author[..], &["commit", "--quiet", "--no-verify", "--message", &name]].concat())?;
    Ok(folder)
}

fn is_client_test(path: &str) -> bool {
    path.strip_prefix(CLIENTS).is_some_and(|path| CLIENT_TESTS.iter().any(|part| path.contains(part)))
}

/// The pages `api-*.md` stay, because the tests that read them require a complete list of the library's interface. The
/// dashboard is that of the release, because users keep the copy that they have imported into Grafana.
fn comes_from_the_release(path: &str) -> bool {
    let folders = ["crates/inbox/tests/", "crates/postrider/dist/grafana/", "testenv/", "docs/"];
    let is_in_folder = folders.iter().any(|folder| path.starts_with(folder));
    is_client_test(path) || (is_in_folder && !path.starts_with("docs/api-"))
}

/// `package.json` names each test of the TypeScript library, so those files are emptied instead.
fn remove_test(file: &Path) -> Result<()> {
    if file.to_string_lossy().ends_with(".test.mjs") {
        return write(file, "");
    }
    fs::remove_file(file).with_context(|| format!("remove {}", file.display()))
}

/// Makes the examples on a page depend on the new version of the library, as a user does in order to upgrade.
fn raise_version(page: &Path, old: &str, new: &str) -> Result<()> {
    let text = read(page)?;
    let raise = |line: &str| {
        if line.to_lowercase().contains("postrider") { line.replace(old, new) } else { line.to_owned() }
    };
    let raised: String = text.split_inclusive('\n').map(raise).collect();
    if raised == text { Ok(()) } else { write(page, &raised) }
}

fn version_in(manifest: &str) -> Result<&str> {
    let version = manifest.lines().find_map(|line| line.strip_prefix("version = \"")?.strip_suffix('"'));
    version.context("find the workspace's version")
}

/// Copies files from a revision or the working tree. They keep their times, so that Cargo rebuilds only what has changed.
fn copy(root: &Path, revision: Option<&str>, paths: &[String], folder: &Path) -> Result<()> {
    let archive = folder.with_extension("tar");
    let mut pack = Command::new(if revision.is_some() { "git" } else { "tar" });
    match revision {
        Some(revision) => pack.args(["archive", "--output"]).arg(&archive).arg(revision),
        None => pack.arg("-cf").arg(&archive),
    };
    run(pack.args(paths).current_dir(root))?;
    run(Command::new("tar").arg("-xf").arg(&archive).current_dir(folder))?;
    fs::remove_file(&archive).with_context(|| format!("remove {}", archive.display()))
}

fn files_of(root: &Path, revision: &str) -> Result<Vec<String>> {
    let paths = git(root, &["ls-tree", "-r", "-z", "--name-only", revision]).with_context(|| {
        format!("read the revision {revision}; a shallow clone needs `git fetch --unshallow`")
    })?;
    Ok(paths.split_terminator('\0').map(str::to_owned).collect())
}

fn commit(root: &Path, revision: &str) -> Result<String> {
    Ok(git(root, &["rev-parse", "--short=8", revision])?.trim().to_owned())
}

fn git(root: &Path, arguments: &[&str]) -> Result<String> {
    run(Command::new("git").args(arguments).current_dir(root))
}

/// Returns a command's output. The command is not printed, because it can name every file of the checkout.
fn run(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("start {program}"))?;
    ensure!(output.status.success(), "run {program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    String::from_utf8(output.stdout).with_context(|| format!("read the output of {program}"))
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("read {}", file.display()))
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).with_context(|| format!("write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_supplies_tests_and_examples_but_no_library() {
        for (path, expected) in [
            ("crates/inbox/clients/go/inbox/handler_test.go", true),
            ("crates/inbox/clients/java/Worker.java", true),
            ("crates/inbox/tests/real/main.rs", true),
            ("crates/postrider/dist/grafana/postrider.json", true),
            ("docs/inbox-java.md", true),
            ("crates/inbox/clients/go/internal/cause/cause.go", false),
            ("crates/inbox/clients/java/src/main/java/postrider/Workers.java", false),
            ("crates/inbox/clients/python/postrider/testing.py", false),
            ("crates/inbox/src/lib.rs", false),
            ("sql/inbox.sql", false),
        ] {
            assert_eq!(comes_from_the_release(path), expected, "{path}");
        }
    }
}
