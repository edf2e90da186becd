//! A changed SQL file must have a higher version than in the latest release.
//!
//! Otherwise `doctor` reports the release's schema as damaged, and the release's `init` restores its old functions after an
//! upgrade. Each line of [`RECORD`] has the name of a file, its version and its SHA-256 hash.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use postrider_postgres::SQL_FILES;
use sha2::{Digest as _, Sha256};

use super::RELEASES;

const RECORD: &str = "sql-versions.txt";

/// Returns the file and the function that state the version of the file `name`.
fn version_source(name: &str) -> (&'static str, &'static str) {
    if name.starts_with("inbox") { ("inbox", "inbox_schema_version") } else { ("schema", "schema_version") }
}

/// Returns the version of the file `name`. `read` returns the text of a file.
fn version(name: &str, read: impl Fn(&str) -> Result<String>) -> Result<u32> {
    let (file, function) = version_source(name);
    let text = read(file)?;
    let definition = text.split(&format!("create or replace function postrider.{function}()")).nth(1);
    let number = definition.and_then(|it| it.split("$$").nth(1)?.trim().strip_prefix("select "));
    Ok(number.with_context(|| format!("find {function} in {file}.sql"))?.parse()?)
}

fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Records the files of a release.
pub(super) fn record(read: impl Fn(&str) -> Result<String>) -> Result<()> {
    let mut lines = Vec::new();
    for (name, _) in SQL_FILES {
        // The release may not have every file.
        let Ok(text) = read(name) else { continue };
        lines.push(format!("{name} {} {}\n", version(name, &read)?, hash(&text)));
    }
    Ok(fs::write(Path::new(RELEASES).join(RECORD), lines.concat())?)
}

#[test]
fn a_changed_file_has_a_higher_version_than_in_the_latest_release() -> Result<()> {
    let record = fs::read_to_string(Path::new(RELEASES).join(RECORD))?;
    let released = |name: &str| {
        record.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.split_once(' '))
    };
    let read = |name: &str| {
        let (_, text) = SQL_FILES.iter().find(|(file, _)| *file == name).context("find the file")?;
        Ok((*text).to_owned())
    };
    for (name, text) in SQL_FILES {
        let is_unchanged = released(name).is_some_and(|(_, released_hash)| released_hash == hash(text));
        let (file, function) = version_source(name);
        let (released_version, _) = released(file).with_context(|| format!("find {file} in {RECORD}"))?;
        assert!(
            is_unchanged || version(name, read)? > released_version.parse::<u32>()?,
            "sql/{name}.sql has changed since the latest release: raise {function} in sql/{file}.sql above {released_version}"
        );
    }
    Ok(())
}
