//! Prepares each `.sql` file of the `postgres` crate on every schema that it claims to support.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use postrider_postgres::SQL_FILES;
use testenv::{Scope, Sql};

use super::{dumps, releases};
use crate::support::TestEnv;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../postgres/src");

/// The releases before 0.1 had no `postrider.schema_version()`.
const LEVEL: &str = "
select coalesce(
  (select substring(prosrc from '[0-9]+')::integer from pg_proc where proname = 'schema_version'),
  (select 2 from pg_attribute where attrelid = 'postrider.quarantine'::regclass and attname = 'further'),
  0)";

struct Statement {
    path: PathBuf,
    text: String,
    levels: RangeInclusive<i32>,
}

fn read_statements(folder: &Path, statements: &mut Vec<Statement>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            read_statements(&path, statements)?;
        } else if path.extension().is_some_and(|extension| extension == "sql") {
            let text = fs::read_to_string(&path)?;
            let levels = claimed_levels(&text).with_context(|| format!("read {}", path.display()))?;
            statements.push(Statement { path: path.strip_prefix(SOURCES)?.to_owned(), text, levels });
        }
    }
    Ok(())
}

/// Parses the line `-- Schema: 7 and later` or `-- Schema: 7 to 8`. A file without it claims every level.
fn claimed_levels(text: &str) -> Result<RangeInclusive<i32>> {
    let Some(claim) = text.lines().find_map(|line| line.strip_prefix("-- Schema: ")) else {
        return Ok(0..=i32::MAX);
    };
    if let Some(first) = claim.strip_suffix(" and later") {
        return Ok(first.parse()?..=i32::MAX);
    }
    let (first, last) = claim.split_once(" to ").context("expected `N and later` or `N to M`")?;
    Ok(first.parse()?..=last.parse()?)
}

/// Creates a schema with `script`, tries to prepare each statement, and rolls back. Returns the schema's level and the
/// error of each statement. An error is omitted if the statement is not meant to support that level.
async fn prepare_all(
    sql: &Sql,
    script: &str,
    statements: &[Statement],
) -> Result<(i32, Vec<Option<String>>)> {
    sql.batch_execute(&format!("begin; set local check_function_bodies = off; {script}")).await?;
    let level = sql.query_one(LEVEL, &[]).await?.get(0);
    let mut errors = Vec::new();
    for statement in statements {
        sql.batch_execute("savepoint statement").await?;
        let prepare = format!("prepare statement as {}\n; deallocate statement", statement.text);
        let error = sql.batch_execute(&prepare).await.err().filter(|_| statement.levels.contains(&level));
        errors.push(error.map(|error| format!("{:#}", anyhow::Error::from(error))));
        sql.batch_execute("rollback to statement").await?;
    }
    sql.batch_execute("rollback").await?;
    Ok((level, errors))
}

#[tokio::test]
async fn each_file_can_be_prepared_on_the_schemas_that_it_claims() -> Result<()> {
    let mut statements = Vec::new();
    read_statements(Path::new(SOURCES), &mut statements)?;
    ensure!(!statements.is_empty(), "{SOURCES} has no SQL files");
    let env = TestEnv::uninitialized(Scope::shared("statements").await?).await?;
    // The functions of earlier releases set the time zone `UTC`.
    env.sql.require_time_zones().await?;

    // A release has one dump for each source, and a statement may need the objects of either.
    let current = ["schema", "coverage", "polling", "inbox", "inbox_deferred"]
        .map(|name| SQL_FILES.iter().find(|(file, _)| *file == name).map_or("", |(_, text)| text));
    let mut schemas = vec![vec![current.concat()]];
    for release in releases()? {
        let dumps = ["database.dump", "polling.dump"].map(|dump| release.join(dump));
        let dumps = dumps.iter().filter(|dump| dump.exists()).map(|dump| definitions(dump, env.name()));
        schemas.push(dumps.collect::<Result<_>>()?);
    }

    let (mut failures, mut levels) = (Vec::new(), Vec::new());
    for scripts in schemas {
        let (level, mut errors) = prepare_all(&env.sql, &scripts[0], &statements).await?;
        for script in &scripts[1..] {
            let (_, others) = prepare_all(&env.sql, script, &statements).await?;
            errors = errors.into_iter().zip(others).map(|(error, other)| other.and(error)).collect();
        }
        for (statement, error) in statements.iter().zip(errors) {
            failures
                .extend(error.map(|error| format!("{} at level {level}: {error}", statement.path.display())));
        }
        levels.push(level);
    }
    let untested = statements.iter().filter(|it| !levels.iter().any(|level| it.levels.contains(level)));
    failures.extend(untested.map(|it| format!("{} claims no existing level", it.path.display())));
    failures.sort();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// A dump without its grants, whose roles the shared server may lack.
fn definitions(dump: &Path, name: &str) -> Result<String> {
    let text = dumps::read(dump, name)?;
    Ok(text.lines().filter(|line| !line.starts_with("GRANT ")).collect::<Vec<_>>().join("\n"))
}
