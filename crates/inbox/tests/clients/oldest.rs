//! Runs each library's own tests on the oldest runtime that its manifest allows, which comes from conda-forge.
//!
//! C# is not among them, because `packages::csharp` always uses .NET 8.

use anyhow::{Context as _, Result};
use testenv::install;
use tokio::task::spawn_blocking;

use crate::packages::run_with_database;
use crate::project::{Language, Project, run};

#[tokio::test]
async fn python() -> Result<()> {
    let manifest = include_str!("../../clients/python/pyproject.toml");
    let version = claimed(manifest, "requires-python = \">=", "\"")?;
    let setup = runtime("python", version, "python3 --version").await?;
    let project = build(Language::Python, "python", &setup).await?;
    let pip = Language::Python.lock().await;
    // Some of the pinned versions need a later Python, so pip chooses the newest ones that do not.
    let packages = r#"sed 's/==/<=/; s/\.\*$/.999/' "$CLIENTS/python/requirements-lint.txt" >requirements.txt
        .venv/bin/pip install --requirement requirements.txt"#;
    run(project.shell(packages)).await?;
    drop(pip);
    let tests = r#". .venv/bin/activate
        python -m unittest discover --buffer "$CLIENTS/python/tests""#;
    run_with_database(project.shell(tests)).await.map(drop)
}

#[tokio::test]
async fn typescript() -> Result<()> {
    let version = claimed(include_str!("../../clients/node/package.json"), "\"node\": \">=", "\"")?;
    let setup = runtime("nodejs", version, "node --version").await?;
    let project = build(Language::TypeScript, "node", &setup).await?;
    let tests = format!(r#"{setup} && cd "$CLIENTS/node" && npm test"#);
    run_with_database(project.shell(&tests)).await.map(drop)
}

#[tokio::test]
async fn go() -> Result<()> {
    let version = claimed(include_str!("../../clients/go/go.mod"), "\ngo ", ".0\n")?;
    // Go would otherwise download a later version if a dependency asked for one.
    let setup = runtime("go-nocgo", version, "go version").await? + "\nexport GOTOOLCHAIN=local";
    let project = build(Language::Go, "go", &setup).await?;
    let tests = format!(r#"{setup} && cd "$CLIENTS/go" && go test -count=1 ./..."#);
    run_with_database(project.shell(&tests)).await.map(drop)
}

#[tokio::test]
async fn java() -> Result<()> {
    let version = claimed(include_str!("../../clients/java/pom.xml"), "<maven.compiler.release>", "<")?;
    let print_version = r#"JAVA_HOME="$RUNTIME/lib/jvm" mvn --version"#;
    let setup = runtime("openjdk", version, print_version).await? + "\nexport JAVA_HOME=\"$RUNTIME/lib/jvm\"";
    let project = build(Language::Java, "java", &setup).await?;
    let tests = format!(r#"{setup} && cd "$CLIENTS/java" && mvn -q -B test"#);
    let _maven = Language::Java.lock().await;
    run_with_database(project.shell(&tests)).await.map(drop)
}

/// The feature `sqlx-0_9` needs a later Rust. The tests of the second tier are left out to save time.
#[tokio::test]
async fn rust() -> Result<()> {
    let setup = runtime("rust", env!("CARGO_PKG_RUST_VERSION"), "rustc --version").await?;
    let project = Project::empty(None, "oldest-rust").await?;
    let tests = format!(
        r#"{setup}
        cd "$DOCS/.."
        cargo test --locked --target-dir "$PROJECT/target" --package postrider-inbox \
            --features all-tests,sqlx,metrics-0_25 --lib --test real -- --skip extended::"#
    );
    run(project.shell(&tests)).await
}

/// The version between two texts of a manifest.
fn claimed<'a>(manifest: &'a str, before: &str, after: &str) -> Result<&'a str> {
    let version = manifest.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    Ok(version.with_context(|| format!("find {before:?} in the manifest"))?.0)
}

/// Installs a runtime, and returns the commands that select it and check the output of `print_version`.
async fn runtime(package: &str, version: &str, print_version: &str) -> Result<String> {
    let spec = format!("{package}={version}");
    let prefix = spawn_blocking(move || install::conda(&spec)).await??;
    Ok(format!(
        r#"RUNTIME='{}'
        export PATH="$RUNTIME/bin:$PATH"
        {print_version} | grep -F '{version}.'"#,
        prefix.display()
    ))
}

/// Installs the library and builds its example with the printed commands, after those of `setup`.
async fn build(language: Language, name: &str, setup: &str) -> Result<Project> {
    let mut example = language.example("A consumer")?;
    example.build = format!("{setup}\n{}", example.build);
    Project::build(language, &format!("oldest-{name}"), example).await?.with_tables()
}
