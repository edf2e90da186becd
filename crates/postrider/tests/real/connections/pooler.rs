//! The relay needs a direct connection to PostgreSQL for the WAL. It detects a pooler, and leaves nothing in its sessions.

mod extended {
    use anyhow::{Result, ensure};
    use testenv::postgres::{SUPERUSER, SUPERUSER_PASSWORD};
    use testenv::{Pooler, Scope, Sql};

    use crate::support::{RelayProcess, TestEnv, command, expect};

    /// Starts a pool with one server session, and returns the administrator's URL for it.
    async fn single_session(env: &TestEnv) -> Result<(Pooler, String)> {
        let pooler =
            Pooler::with_size(env.scope.addresses().postgres_port, SUPERUSER, SUPERUSER_PASSWORD, 1).await?;
        let url = env.scope.on_postgres_port(pooler.port()).admin_url();
        Ok((pooler, url))
    }

    async fn expect_clean_session(url: &str) -> Result<()> {
        let query = "select 'a lock' from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()
            union all select name from pg_settings where source = 'session' and name <> 'application_name' and setting <> reset_val
            union all select proname::text from pg_proc where pronamespace = pg_my_temp_schema()
            union all select name from pg_prepared_statements";
        let rows = Sql::connect(url).await?.query_typed(query, &[]).await?;
        let left: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
        ensure!(left.is_empty(), "the session keeps {left:?}");
        Ok(())
    }

    #[tokio::test]
    async fn a_recovery_that_is_refused_at_a_pooler_works_directly() -> Result<()> {
        let env = TestEnv::new("pooled recovery").await?;
        let id = env.write_event().await?;
        env.execute("select pg_drop_replication_slot(slot) from postrider.relay").await?;
        let (_pooler, url) = single_session(&env).await?;
        let (_, refusal) = expect(&env.admin.clone().set("postgres.url", &url), "recover", 1).await?;
        ensure!(refusal.contains("goes through a pooler"), "{refusal}");
        expect_clean_session(&url).await?;
        expect(&env.admin, "recover", 0).await?;
        env.wait_message(&id).await.map(drop)
    }

    #[tokio::test]
    async fn commands_leave_nothing_in_a_pooled_session() -> Result<()> {
        let mut env = TestEnv::uninitialized(Scope::shared("pooled commands").await?).await?;
        // A time that is stored as text needs temporary functions.
        env.execute(
            "create table events (id int primary key, live boolean, sent boolean not null default false,
               event_type text default 'placed', payload json default '1', occurred_at text default now());
             insert into events values (1, true), (2, false)",
        )
        .await?;
        let (_pooler, url) = single_session(&env).await?;
        env.set("postgres.url", &url);
        env.set("outbox.table", "events");
        env.set("outbox.ordered", "false");
        env.set("outbox.published_at", "sent");
        for (filter, id) in [("live=true", "1"), ("", "2")] {
            env.set("outbox.only", filter);
            expect(&env.admin, "init --source polling --existing publish", 0).await?;
            env.wait_message(id).await?;
            expect_clean_session(&url).await?;
        }
        expect(&env.admin, "find --since 1h", 0).await?;
        expect(&env.admin, "init --inbox", 0).await?;
        env.execute("select postrider.inbox_claim('billing', '1')").await?;
        let verify = format!("verify --consumer billing --since 1h --until now --inbox-url {url}");
        let report = command(&env.admin, &verify).await?;
        ensure!(report.stdout.starts_with("handled         1\n"), "{report}");
        expect_clean_session(&url).await
    }

    #[tokio::test]
    async fn pooler_is_reported_as_fatal_by_run_and_doctor() -> Result<()> {
        let env = TestEnv::new("pooler").await?;
        let port = env.scope.addresses().postgres_port;
        // PgBouncer rejects the `options` startup parameter by default, and silently drops it when told to ignore
        // it.
        for ignored in ["extra_float_digits", "extra_float_digits, options"] {
            let pooler = Pooler::start(port, env.scope.roles().relay(), "relay-secret", ignored).await?;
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
