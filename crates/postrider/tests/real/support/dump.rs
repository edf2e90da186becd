//! Copies a test's database to another server.

use anyhow::{Result, ensure};
use testenv::Postgres;
use tokio::process::Command;

use super::{LIMIT, TestEnv};

impl TestEnv {
    /// Dumps the database with these `pg_dump` options, and loads it into the database of that name on `server`.
    pub(crate) async fn dump_into(&self, server: &Postgres, options: &[&str]) -> Result<()> {
        let load = vec!["--no-psqlrc", "--quiet", "--set", "ON_ERROR_STOP=1"];
        for (program, url, arguments) in [
            ("pg_dump", self.scope.admin_url(), [&["--no-privileges"], options].concat()),
            ("psql", server.admin_url(self.name()), load),
        ] {
            let mut command = Command::new(server.bin().join(program));
            command
                .args(arguments)
                .args(["--dbname", &url, "--file"])
                .arg(server.socket_folder().join("dump.sql"));
            let done = tokio::time::timeout(LIMIT, command.kill_on_drop(true).output()).await??;
            ensure!(done.status.success(), "{program}: {}", String::from_utf8_lossy(&done.stderr));
        }
        Ok(())
    }
}
