//! Runs the examples of the latest release's manual against today's libraries and SQL files, for `cargo xtask compat`.
//!
//! A failure means that a program which follows that manual breaks with the upgrade.

use anyhow::Result;

use crate::conformance::orms;
use crate::packages::{check_csharp_example, check_first_example, check_python_examples};
use crate::project::release::with_released_manual;
use crate::project::{Language, Project, run};
use crate::{git_urls, testing, text_parameters};

macro_rules! repeat {
    ($($name:ident: $test:expr,)*) => {$(
        #[test]
        fn $name() -> Result<()> {
            with_released_manual($test)
        }
    )*};
}

repeat! {
    python: || check_page(Language::Python),
    python_django: orms::django,
    python_flask_sqlalchemy: orms::flask_sqlalchemy,
    python_pytest: testing::pytest_example,
    python_sqlalchemy: orms::sqlalchemy,
    python_sqlalchemy_asyncio: orms::sqlalchemy_asyncio,
    typescript: || check_page(Language::TypeScript),
    typescript_drizzle: orms::drizzle,
    typescript_node_test: testing::node_example,
    typescript_prisma: orms::prisma,
    typescript_prisma8: orms::prisma8,
    go: || check_page(Language::Go),
    go_gorm: orms::gorm,
    java: || check_page(Language::Java),
    java_spring: orms::spring,
    csharp: || check_page(Language::CSharp),
    rust: git_urls::cargo,
    sql: text_parameters::the_first_claim_of_the_manual_accepts_any_body_from_ruby,
}

/// Runs the examples of a library's page that need no framework.
#[tokio::main(flavor = "current_thread")]
async fn check_page(language: Language) -> Result<()> {
    let project = Project::build(language, &format!("{language:?}"), language.example("A consumer")?).await?;
    match language {
        Language::Python => {
            run(project.shell(&language.example("Readiness and metrics")?.build)).await?;
            check_python_examples(&project).await
        }
        Language::CSharp => check_csharp_example(&project).await,
        _ => check_first_example(&project).await,
    }
}
