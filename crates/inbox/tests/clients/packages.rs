//! Each package passes its linter, type checker and own tests, and runs its documented example and its worker.

use std::process::Command;

use anyhow::Result;
use testenv::consumer::Message;
use testenv::process::Port;
use testenv::{LIMIT, eventually};

use crate::env::{TestEnv, message};
use crate::project::{Language, Project, run};

#[tokio::test]
async fn python() -> Result<()> {
    let project = Project::of_library(Language::Python).await?.with_tables()?;
    let checks = r#". .venv/bin/activate
        python -m unittest discover --buffer "$CLIENTS/python/tests"
        cd "$CLIENTS/python"
        ruff check && ruff format --check && mypy && lint-imports"#;
    run_with_database(project.shell(checks)).await?;
    check_python_examples(&project).await?;
    check_worker(&project, "python", r#""$PROJECT/.venv/bin/python" worker.py"#).await
}

pub(crate) async fn check_python_examples(project: &Project) -> Result<()> {
    let [asyncio, helpers] = [Language::Python.example("asyncio")?, Language::Python.example("Helpers")?];
    project.add_files(&asyncio)?;
    project.add_files(&helpers)?;
    let env = run_with_database(project.shell(&format!("{0} && {0}", helpers.run))).await?;
    assert_eq!(env.text("select event_type from postrider.outbox").await?, "issued");
    assert_eq!(env.text("select outcome from postrider.inbox where consumer = 'mailer'").await?, "sent");

    check_first_example(project).await?;
    check_example(project.program(&asyncio.run)).await?;
    check_python_monitoring(project).await
}

/// The project already has the packages that this example installs.
async fn check_python_monitoring(project: &Project) -> Result<()> {
    let example = Language::Python.example("Readiness and metrics")?;
    project.add_files(&example)?;
    let (env, port) = (TestEnv::for_examples(&[]).await?, Port::free()?);
    let mut command = project.program(&example.run);
    command.env("HOST", "127.0.0.1").env("PORT", port.number().to_string());
    let mut consumer = env.start_example(command, &env.database_url())?;
    expect_counted_once(&env).await?;
    let get = "import sys, urllib.request as http; print(http.urlopen(sys.argv[1]).read().decode())";
    for (path, line) in [
        ("ready", "ready"),
        ("metrics", "postrider_inbox_connected{.*} 1.0"),
        ("metrics", "postrider_inbox_handled_total{.*} 2.0"),
    ] {
        let script =
            format!("python3 -c '{get}' http://127.0.0.1:{}/{path} | grep -x '{line}'", port.number());
        eventually(line, LIMIT, async || Ok(run(project.shell(&script)).await.ok())).await?;
    }
    consumer.stop().await
}

/// In the checkout, the SQL files are symbolic links to a folder that the archive does not have.
#[tokio::test]
async fn the_python_source_archive_contains_the_sql_files() -> Result<()> {
    let project = Project::empty(Some(Language::Python), "python-sdist").await?;
    let script = r#"python3 -m venv .venv
        .venv/bin/pip install --quiet build
        .venv/bin/python -m build --outdir . "$DOCS/../crates/inbox/clients/python"
        tar -xzf postrider-*.tar.gz
        .venv/bin/python -m zipfile --extract postrider-*.whl wheel
        for name in schema inbox inbox_deferred; do
            cmp "$SQL_FILES/$name.sql" postrider-*/postrider/sql/$name.sql
            cmp "$SQL_FILES/$name.sql" wheel/postrider/sql/$name.sql
        done"#;
    let _pip = Language::Python.lock().await;
    run(project.shell(script)).await
}

#[tokio::test]
async fn typescript() -> Result<()> {
    let project = Project::of_library(Language::TypeScript).await?.with_tables()?;
    run_with_database(project.shell(r#"cd "$CLIENTS/node" && npm run lint && npx tsc --noEmit && npm test"#))
        .await?;
    check_first_example(&project).await?;
    check_worker(&project, "node", "node worker.mjs").await
}

#[tokio::test]
async fn go() -> Result<()> {
    let project = Project::of_library(Language::Go).await?.with_tables()?;
    let checks = r#"cd "$CLIENTS/go"
        gofmt -d . && test -z "$(gofmt -l .)"
        go vet -C internal/driver
        go vet ./... && go test -count=1 ./... && go build -o worker"#;
    run_with_database(project.shell(checks)).await?;
    check_first_example(&project).await?;
    check_worker(&project, "go", "./worker").await
}

#[tokio::test]
async fn java() -> Result<()> {
    let project = Project::of_library(Language::Java).await?.with_tables()?;
    let checks = r#"cd "$CLIENTS/java"
        mvn -q -B checkstyle:check test dependency:copy-dependencies -DoutputDirectory=jars
        javac -Xlint:all,-classfile -Werror -cp 'jars/*' -d target/lint $(find . -name '*.java')"#;
    let maven = Language::Java.lock().await;
    run_with_database(project.shell(checks)).await?;
    drop(maven);
    check_first_example(&project).await?;
    check_worker(&project, "java", "java -cp 'jars/*:target/classes' examples/ReportWorker.java").await
}

/// The library's own tests do this with Agroal alone, whose connections go silent once.
#[tokio::test]
async fn several_java_pools_get_every_connection_back() -> Result<()> {
    let project = Project::of_library(Language::Java).await?;
    let tests = r#"cd "$CLIENTS/java"
        mvn -q -B test -Dtest=PoolsTest -Dpools=HikariCP,Agroal,PlainAgroal,DBCP -Dsilences=4"#;
    let _maven = Language::Java.lock().await;
    run_with_database(project.shell(tests)).await.map(drop)
}

/// Git for Windows writes the target of a symbolic link into a plain file.
#[tokio::test]
async fn java_packages_the_sql_files_of_a_clone_without_links() -> Result<()> {
    let project = Project::empty(Some(Language::Java), "java-without-links").await?;
    let script = r#"java=crates/inbox/clients/java
        mkdir -p $java/src/main/resources/postrider
        cp -r "$DOCS/../sql" .
        cp "$DOCS/../$java/pom.xml" $java
        for link in "$DOCS/../$java"/src/main/resources/postrider/*; do
            readlink "$link" > "$java/src/main/resources/postrider/${link##*/}"
        done
        mvn -q -B -f $java process-resources
        for name in schema inbox inbox_deferred; do
            cmp sql/$name.sql $java/target/classes/postrider/$name.sql
        done"#;
    let _maven = Language::Java.lock().await;
    run(project.shell(script)).await
}

#[tokio::test]
async fn csharp() -> Result<()> {
    let project = Project::of_library(Language::CSharp).await?.with_tables()?;
    let checks = r#"cd "$CLIENTS/csharp/Postrider.Tests"
        dotnet build -warnaserror --no-incremental && dotnet bin/Debug/net8.0/Postrider.Tests.dll"#;
    run_with_database(project.shell(checks)).await?;
    check_csharp_example(&project).await
}

pub(crate) async fn check_csharp_example(project: &Project) -> Result<()> {
    let handle_twice = format!(
        r#"cp "$CLIENTS/csharp/Postrider.Tests/Libpq.cs" .
        echo 'await new Reports(new Postrider.Tests.LibpqDataSource()).Handle("E-1", "{{\"total\": 1250}}"u8.ToArray());' >Program.cs
        {}
        for _ in 1 2; do dotnet bin/Debug/net8.0/Reports.dll; done"#,
        project.example.run
    );
    // The example has only what its page sets up: the inbox, the table and a restricted role.
    let env = TestEnv::new().await?;
    let mut example = project.shell(&handle_twice);
    example.env("DATABASE_URL", env.database_url());
    run(example).await?;
    assert_eq!(env.text("select counter from report").await?, "1");
    assert_eq!(env.text("select total from report").await?, "1250");
    Ok(())
}

/// Runs a script with `DATABASE_URL` set to a fresh database that has the inbox and the outbox.
pub(crate) async fn run_with_database(mut script: Command) -> Result<TestEnv> {
    let env = TestEnv::new().await?;
    env.admin.batch_execute(include_str!("../../../../sql/schema.sql")).await?;
    script.env("DATABASE_URL", env.scope.admin_url());
    run(script).await?;
    Ok(env)
}

/// The first example of a library's page also adds up a field of the payload.
pub(crate) async fn check_first_example(project: &Project) -> Result<()> {
    let env = check_example(project.program(&project.example.run)).await?;
    assert_eq!(env.text("select total from report").await?, "2500");
    Ok(())
}

async fn check_example(example: Command) -> Result<TestEnv> {
    let env = TestEnv::for_examples(&[]).await?;
    let mut example = env.start_example(example, &env.database_url())?;
    expect_counted_once(&env).await?;
    example.stop().await?;
    Ok(env)
}

async fn check_worker(project: &Project, folder: &str, line: &str) -> Result<()> {
    let env = TestEnv::new().await?;
    let script = format!(r#"cd "$CLIENTS/{folder}" && exec {line} {}"#, env.queue.name());
    let mut worker = env.start_example(project.shell(&script), &env.database_url())?;
    expect_counted_once(&env).await?;
    worker.0.wait_log("E-1: duplicate", LIMIT).await?;

    env.execute("alter table report add check (counter <= 2)").await?;
    env.send([message("E-3")]).await?;
    env.wait_stored("E-3 retrying failed").await?;
    worker.stop().await
}

async fn expect_counted_once(env: &TestEnv) -> Result<()> {
    let order = |id| Message { body: r#"{"total": 1250}"#.into(), ..message(id) };
    env.send(["E-1", "E-1", "E-2"].map(order)).await?;
    env.wait_until("select count(*) = 2 from postrider.inbox where status = 'completed'").await?;
    assert_eq!(env.text("select counter from report").await?, "2");
    Ok(())
}
