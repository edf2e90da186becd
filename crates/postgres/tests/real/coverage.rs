//! Table tests of `sql/coverage.sql`, which need no slot and no relay.

mod untrusted_code;
mod versioned;

use anyhow::Result;
use postrider_postgres::SQL_FILES;

use crate::support::TestEnv;

/// A database with Postrider's tables and functions, but without a publication or a slot.
async fn installed(name: &str) -> Result<TestEnv> {
    let env = TestEnv::empty(name).await?;
    for (_, script) in SQL_FILES.iter().filter(|(file, _)| ["schema", "coverage"].contains(file)) {
        env.execute(script).await?;
    }
    Ok(env)
}
