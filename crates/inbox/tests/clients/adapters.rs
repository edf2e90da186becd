//! The ORM adapters of the libraries, each with an example and a driver.
//!
//! A library's `adapters.md` says how to build each driver in the project of the example, which has the ORM installed.

use std::fmt;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use tokio::sync::OnceCell;

use crate::project::{Example, Language, Project};

const MANUAL: &str = "../../docs/inbox-orms.md";
const MORE: &str = "tests/clients/conformance/more_orms.md";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Adapter {
    pub(crate) name: &'static str,
    pub(crate) language: Language,
    /// The page and the heading of the example.
    example: (&'static str, &'static str),
}

impl Adapter {
    pub(crate) const ALL: [Self; 9] = [
        Self { name: "django", language: Language::Python, example: (MANUAL, "Django") },
        Self { name: "sqlalchemy", language: Language::Python, example: (MANUAL, "SQLAlchemy") },
        Self {
            name: "sqlalchemy_asyncio",
            language: Language::Python,
            example: (MANUAL, "SQLAlchemy with asyncio"),
        },
        Self { name: "prisma", language: Language::TypeScript, example: (MANUAL, "Prisma") },
        Self { name: "drizzle", language: Language::TypeScript, example: (MANUAL, "Drizzle") },
        Self { name: "gorm", language: Language::Go, example: (MANUAL, "GORM and database/sql") },
        Self { name: "database_sql", language: Language::Go, example: (MORE, "database/sql") },
        Self { name: "spring", language: Language::Java, example: (MANUAL, "Spring") },
        Self { name: "jpa", language: Language::Java, example: (MORE, "JPA") },
    ];

    /// This adapter is not in [`Self::ALL`], because it borrows from the same kind of pool as Prisma 7.
    pub(crate) const PRISMA_8: Self =
        Self { name: "prisma8", language: Language::TypeScript, example: (MANUAL, "Prisma 8") };

    fn known() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().chain([Self::PRISMA_8])
    }

    pub(crate) fn parse(name: &str) -> Result<Self> {
        let found = Self::known().find(|adapter| adapter.name == name);
        found.with_context(|| format!("unknown adapter {name:?}: choose from {:?}", Self::ALL))
    }

    /// Whether the driver's connections come from a pool. With Django, each thread has its own.
    pub(crate) fn has_pool(self) -> bool {
        self.name != "django"
    }

    /// Builds the example.
    pub(crate) async fn project(self) -> Result<Project> {
        let (page, heading) = self.example;
        Project::build(self.language, self.name, Example::read(page, heading)?).await
    }

    /// Builds the driver, and returns its command.
    pub(crate) async fn driver(self) -> Result<Command> {
        static BUILT: [OnceCell<Project>; Adapter::ALL.len() + 1] =
            [const { OnceCell::const_new() }; Adapter::ALL.len() + 1];
        let page = match self.language {
            Language::Python => "clients/python/tests/adapters.md",
            Language::TypeScript => "clients/node/tests/adapters.md",
            Language::Go => "clients/go/internal/adapters.md",
            Language::Java => "clients/java/src/test/adapters.md",
            Language::CSharp => bail!("the C# library has no loop"),
        };
        let build = async || {
            let driver = Example::read(page, self.name)?;
            self.project().await?.extend(self.language, driver).await
        };
        let index = Self::known().position(|adapter| adapter == self).context("find the adapter")?;
        let project = BUILT[index].get_or_try_init(build).await?;
        Ok(project.program(&project.example.run))
    }
}

impl fmt::Debug for Adapter {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name)
    }
}
