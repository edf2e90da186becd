//! The relay needs a direct connection to PostgreSQL and detects a connection pooler.

mod extended {
    use anyhow::{Result, ensure};
    use testenv::Pooler;

    use crate::support::{RelayProcess, TestEnv, expect};

    #[tokio::test]
    async fn pooler_is_reported_as_fatal_by_run_and_doctor() -> Result<()> {
        let env = TestEnv::new("pooler").await?;
        let port = env.scope.addresses().postgres_port;
        // PgBouncer rejects the `options` startup parameter by default, and silently drops it when told to ignore
        // it.
        for ignored in ["extra_float_digits", "extra_float_digits, options"] {
            let pooler = Pooler::start(port, "postrider_relay", "relay-secret", ignored).await?;
            let url = env.relay_url().replace(&format!(":{port}/"), &format!(":{}/", pooler.port()));
            let program = env.program.clone().set("postgres.url", url);
            let phrases = [
                "the connection goes through a pooler such as pgbouncer",
                "the host and port of the server itself",
            ];
            let log = RelayProcess::start(&program)?.expect_exit(1).await?;
            let (printed, _) = expect(&program, "doctor", 1).await?;
            ensure!(printed.contains("PR-003"), "{printed}");
            for part in phrases {
                ensure!(log.contains(part) && printed.contains(part), "{ignored}: {part}: {log}\n{printed}");
            }
        }
        Ok(())
    }
}
