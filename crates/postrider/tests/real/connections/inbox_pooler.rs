//! `init --inbox` and the `inbox` commands work through a transaction pooler.

mod extended {
    use anyhow::{Result, ensure};
    use testenv::{Pooler, Scope, Sql};

    use crate::support::{TestEnv, expect};

    #[tokio::test]
    async fn inbox_commands_work_and_leave_no_session_state() -> Result<()> {
        let env = TestEnv::uninitialized(Scope::shared("inbox pooler").await?).await?;
        for setting in ["default_transaction_isolation = serializable", "synchronous_commit = off"] {
            env.execute(&format!("alter database {} set {setting}", env.name())).await?;
        }
        let port = env.scope.addresses().postgres_port;
        let pooler = Pooler::start(port, "postgres", "superuser-secret", "").await?;
        let url = env.scope.admin_url().replace(&format!(":{port}/"), &format!(":{}/", pooler.port()));
        let program = env.admin.clone().set("postgres.url", &url);
        expect(&program, "init --inbox --dry-run", 0).await?;
        expect(&program, "init --inbox", 0).await?;
        env.execute("select postrider.inbox_record_failure('w', 'E-1', 'no paper')").await?;
        for (command, expected) in [
            ("list", "failed"),
            ("retry --consumer w --id E-1", ""),
            ("show --consumer w --id E-1 --json", "\"received\""),
            ("discard --consumer w --id E-1 --yes", ""),
            ("prune --older-than 90d --dry-run", "0"),
            ("prune --older-than 90d --yes", "0"),
            ("list --json", "[]"),
        ] {
            let (output, _) = expect(&program, &format!("inbox {command}"), 0).await?;
            ensure!(output.contains(expected), "{command}: {output}");
        }
        let leaked = "select name from pg_settings where source = 'session' and name not in ('application_name', 'client_encoding')";
        let leaked = Sql::connect(&url).await?.query_typed(leaked, &[]).await?;
        ensure!(leaked.is_empty(), "{leaked:?}");
        Ok(())
    }
}
