//! Prepares each `.sql` file of the crates `postgres` and `operator` on every supported schema.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use postrider_postgres::SQL_FILES;
use testenv::{Scope, Sql};

use super::{dumps, is_supported, releases};
use crate::support::TestEnv;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

struct Statement {
    path: PathBuf,
    text: String,
}

fn read_statements(folder: &Path, statements: &mut Vec<Statement>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            read_statements(&path, statements)?;
        } else if path.extension().is_some_and(|extension| extension == "sql") {
            let text = fs::read_to_string(&path)?;
            statements.push(Statement { path: path.strip_prefix(SOURCES)?.to_owned(), text });
        }
    }
    Ok(())
}

/// Creates a schema with `script`, tries to prepare each statement, and rolls back. Returns the error of each statement.
async fn prepare_all(sql: &Sql, script: &str, statements: &[Statement]) -> Result<Vec<Option<String>>> {
    sql.batch_execute(&format!("begin; set local check_function_bodies = off; {script}")).await?;
    let mut errors = Vec::new();
    for statement in statements {
        sql.batch_execute("savepoint statement").await?;
        let prepare = format!("prepare statement as {}\n; deallocate statement", statement.text);
        let error = sql.batch_execute(&prepare).await.err();
        errors.push(error.map(|error| format!("{:#}", anyhow::Error::from(error))));
        sql.batch_execute("rollback to statement").await?;
    }
    sql.batch_execute("rollback").await?;
    Ok(errors)
}

#[tokio::test]
async fn each_file_can_be_prepared_on_every_supported_schema() -> Result<()> {
    let mut statements = Vec::new();
    for folder in ["postgres/src", "lookup/src", "operator/src"] {
        read_statements(&Path::new(SOURCES).join(folder), &mut statements)?;
    }
    ensure!(!statements.is_empty(), "{SOURCES} has no SQL files");
    let env = TestEnv::uninitialized(Scope::shared("statements").await?).await?;
    // The functions of earlier releases set the time zone `UTC`.
    env.sql.require_time_zones().await?;

    // A release has one dump for each source, and a statement may need the objects of either.
    let current = ["schema", "coverage", "polling", "inbox", "inbox_deferred"]
        .map(|name| SQL_FILES.iter().find(|(file, _)| *file == name).map_or("", |(_, text)| text));
    let mut schemas = vec![(PathBuf::from("current"), vec![current.concat()])];
    for release in releases()?.into_iter().filter(|release| is_supported(release)) {
        let dumps = ["database.dump", "polling.dump"].map(|dump| release.join(dump));
        let dumps = dumps.iter().map(|dump| definitions(dump, env.name())).collect::<Result<_>>()?;
        schemas.push((release, dumps));
    }

    let mut failures = Vec::new();
    for (release, scripts) in schemas {
        let mut errors = prepare_all(&env.sql, &scripts[0], &statements).await?;
        for script in &scripts[1..] {
            let others = prepare_all(&env.sql, script, &statements).await?;
            errors = errors.into_iter().zip(others).map(|(error, other)| other.and(error)).collect();
        }
        for (statement, error) in statements.iter().zip(errors) {
            failures.extend(
                error.map(|error| format!("{} on {}: {error}", statement.path.display(), release.display())),
            );
        }
    }
    failures.sort();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// A dump without its grants, whose roles the shared server may lack.
fn definitions(dump: &Path, name: &str) -> Result<String> {
    let text = dumps::read(dump, name)?;
    Ok(text.lines().filter(|line| !line.starts_with("GRANT ")).collect::<Vec<_>>().join("\n"))
}
