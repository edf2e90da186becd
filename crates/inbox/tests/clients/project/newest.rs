//! Removes the version pins from an example, so that it is built as a project that starts today would be.

use std::cell::Cell;

use super::Example;

/// Sets the newest final releases in `pom.xml`.
const UPDATE_POM: &str = "mvn -q -B '-Dexcludes=postrider:*' '-Dmaven.version.ignore=(?i).*[.-](alpha|beta|cr|m|rc)[.-]?[0-9]+' \
    org.codehaus.mojo:versions-maven-plugin:2.23.0:update-parent \
    org.codehaus.mojo:versions-maven-plugin:2.23.0:use-latest-releases";

thread_local! {
    static IS_SELECTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a test whose examples are built without their pins. All tasks of a test run on the test's thread.
pub(crate) fn with_newest_versions<T>(test: impl FnOnce() -> T) -> T {
    IS_SELECTED.set(true);
    let result = test();
    IS_SELECTED.set(false);
    result
}

pub(super) fn is_selected() -> bool {
    IS_SELECTED.get()
}

pub(super) fn without_pins(example: Example) -> Example {
    // The process id keeps a later run from reusing this build.
    let mut lines = vec![format!("# {}", std::process::id())];
    if example.files.iter().any(|(name, _)| name == "pom.xml") {
        lines.push(UPDATE_POM.to_owned());
    }
    lines.extend(example.build.lines().map(unpin_line));
    Example { build: lines.join("\n"), ..example }
}

fn unpin_line(line: &str) -> String {
    let words: Vec<_> = line.split(' ').map(unpin_word).collect();
    // Go would otherwise choose the oldest versions that the library allows.
    words.join(" ").replace("go mod tidy", "go mod tidy && go get -u . && go mod tidy")
}

/// Understands the notations of pip, npm and Go.
fn unpin_word(word: &str) -> String {
    if let Some((package, _)) = word.split_once("==") {
        return package.to_owned() + if word.ends_with('\'') { "'" } else { "" };
    }
    match word.rsplit_once('@') {
        Some((package, version)) if package != "postrider" && is_version(version) => {
            format!("{package}@latest")
        }
        _ => word.to_owned(),
    }
}

fn is_version(text: &str) -> bool {
    text.trim_start_matches('v').starts_with(|first: char| first.is_ascii_digit())
}

#[test]
fn only_the_pins_of_other_packages_are_removed() {
    for (pinned, expected) in [
        ("pip install 'faststream[rabbit]==0.7.*' celery==5.7", "pip install 'faststream[rabbit]' celery"),
        ("npm install @nestjs/core@11 @types/pg", "npm install @nestjs/core@latest @types/pg"),
        ("go get gorm.io/gorm@v1.31.0", "go get gorm.io/gorm@latest"),
        ("go mod edit -require postrider@v0.0.0", "go mod edit -require postrider@v0.0.0"),
    ] {
        assert_eq!(unpin_line(pinned), expected);
    }
}
