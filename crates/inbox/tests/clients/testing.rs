//! Runs the examples of `docs/testing.md` as printed, and applies the SQL files with migration tools.

use anyhow::Result;
use tokio::sync::Mutex;

use crate::env::TestEnv;
use crate::project::{Example, Language, Project, SQL_FILES, run};

const MANUAL: &str = "../../docs/testing.md";
const PROJECTS: &str = "tests/clients/testing_projects.md";
const FILES: &str =
    "outbox_partitioned.sql schema.sql coverage.sql polling.sql roles.sql inbox.sql inbox_deferred.sql";

/// The migration tools run one after another, because they would race to create the cluster's roles.
static MIGRATING: Mutex<()> = Mutex::const_new(());

async fn empty_database() -> Result<TestEnv> {
    let env = TestEnv::new().await?;
    env.execute("drop schema postrider cascade").await?;
    Ok(env)
}

async fn has_schema(env: &TestEnv) -> Result<bool> {
    Ok(env.text("select count(*) from pg_namespace where nspname = 'postrider'").await? == "1")
}

async fn check_example(language: Language, page: &str, heading: &str) -> Result<()> {
    let project = Project::build(language, heading, Example::read(page, heading)?).await?;
    let env = empty_database().await?;
    let mut test = project.shell(&project.example.run);
    test.env("DATABASE_URL", env.scope.admin_url());
    run(test).await?;
    assert!(!has_schema(&env).await?, "the example must roll its transaction back");
    Ok(())
}

#[tokio::test]
pub(crate) async fn pytest_example() -> Result<()> {
    check_example(Language::Python, MANUAL, "pytest").await
}

#[tokio::test]
pub(crate) async fn node_example() -> Result<()> {
    check_example(Language::TypeScript, MANUAL, "Node.js").await
}

#[tokio::test]
async fn helpers_work_inside_the_test_transactions_of_orms() -> Result<()> {
    check_example(Language::Python, PROJECTS, "ORMs").await
}

/// A migration that fails after the files must leave nothing behind, and one that succeeds must install them.
async fn check_tool(language: Language, heading: &str, tool: &str) -> Result<()> {
    let project = Project::build(
        language,
        &format!("migrate-{}", heading.replace(' ', "-")),
        Example::read(PROJECTS, heading)?,
    )
    .await?;
    let _alone = MIGRATING.lock().await;
    let env = empty_database().await?;
    let migrate = |last_statement: &str| {
        let mut command = project.shell(&project.example.run);
        command.env("DATABASE_URL", env.scope.admin_url()).env("LAST_STATEMENT", last_statement);
        command.env("FILES", FILES).env("TOOL", tool);
        run(command)
    };
    let failure = migrate("select 1 / 0").await.expect_err("the last statement fails").to_string();
    assert!(failure.contains("division by zero") && !has_schema(&env).await?, "{failure}");
    migrate("select postrider.emit('order', '42', 'placed', '{}')").await?;
    assert_eq!(env.text("select routing_key from postrider.emitted()").await?, "order.placed");
    assert_eq!(env.text("select postrider.inbox_claim('worker', 'E-1')").await?, "process");
    Ok(())
}

#[tokio::test]
async fn sql_files_run_inside_the_transaction_of_a_migration_tool() -> Result<()> {
    let files = std::fs::read_dir(SQL_FILES)?.flatten().filter(|file| file.file_name() != "README.md");
    assert_eq!(files.count(), FILES.split(' ').count(), "list every file");
    check_tool(Language::Python, "Alembic", "alembic").await
}

#[tokio::test]
async fn sql_files_run_inside_the_transactions_of_more_migration_tools() -> Result<()> {
    check_tool(Language::Python, "Django", "django").await?;
    check_tool(Language::Java, "Flyway and Liquibase", "flyway").await?;
    check_tool(Language::Java, "Flyway and Liquibase", "liquibase").await
}
