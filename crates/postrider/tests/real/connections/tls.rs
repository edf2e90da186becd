//! TLS connections with certificates from private certificate authorities.

use std::path::Path;

use anyhow::{Context as _, Result};
use testenv::relay::Program;
use testenv::{Certificates, Postgres, PostgresOptions, Tls};

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, expect_fatal_error};

fn authority(certificates: Option<&Certificates>) -> Result<&str> {
    certificates.context("the server has certificates")?.authority().to_str().context("UTF-8")
}

/// The relay's configuration with a different host and query string in `postgres.url`.
fn with_url(env: &TestEnv, host: &str, query: &str) -> Program {
    let url = env.relay_url().replace("@127.0.0.1:", &format!("@{host}:"));
    env.program.clone().set("postgres.url", format!("{url}?{query}"))
}

/// Checks that the relay delivers an event, and that either all of its sessions use TLS or none does.
async fn expect_delivery(env: &TestEnv, program: &Program, encrypted: bool) -> Result<()> {
    let mut relay = RelayProcess::start(program)?;
    relay.wait_ready(LIMIT).await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    let sessions = env
        .text(
            "select string_agg(ssl::text, ' ') from pg_stat_ssl join pg_stat_activity using (pid)
             where usename = 'postrider_relay'",
        )
        .await?;
    // Periodic maintenance can have a further session at this moment.
    let three = format!("{encrypted} {encrypted} {encrypted}");
    assert!(sessions.contains(&three), "the admin session, the walsender, and the quarantine's: {sessions}");
    assert!(!sessions.contains(&(!encrypted).to_string()), "{sessions}");
    relay.expect_drain().await
}

/// Checks that the relay fails to connect, logs why and keeps retrying.
async fn expect_refusal(program: &Program, reason: &str, phrase: &str) -> Result<()> {
    let mut relay = RelayProcess::start(program)?;
    let line = relay.wait_log("reconnecting", LIMIT).await?;
    assert!(line.contains(phrase), "expected {phrase:?} in {line}");
    relay.wait_reason(reason, LIMIT).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn postgres_sslmode_controls_encryption_and_verification() -> Result<()> {
    let options = PostgresOptions { fsync: false, tls: Tls::Offered, ..PostgresOptions::default() };
    let server = Postgres::start(options.clone()).await?;
    let ours = authority(server.certificates())?;
    let other_server = Postgres::start(options).await?;
    let theirs = authority(other_server.certificates())?;
    let env = TestEnv::on_server(&server, "tls postgres").await?;

    let full = format!("sslmode=verify-full&sslrootcert={ours}");
    expect_delivery(&env, &with_url(&env, "localhost", &full), true).await?;
    expect_delivery(&env, &with_url(&env, "127.0.0.1", &full), true).await?;
    // A host name that the certificate does not cover.
    let wrong = format!("{full}&hostaddr=127.0.0.1");
    expect_refusal(&with_url(&env, "db.example", &wrong), "postgres", "not valid for name").await?;
    let chain = format!("sslmode=verify-ca&sslrootcert={ours}&hostaddr=127.0.0.1");
    expect_delivery(&env, &with_url(&env, "db.example", &chain), true).await?;
    let unknown = format!("sslmode=verify-ca&sslrootcert={theirs}");
    expect_refusal(&with_url(&env, "localhost", &unknown), "postgres", "invalid peer certificate").await?;

    expect_delivery(&env, &with_url(&env, "localhost", "sslmode=require"), true).await?;
    expect_delivery(&env, &with_url(&env, "localhost", "sslmode=prefer"), true).await?;
    expect_delivery(&env, &with_url(&env, "localhost", "sslmode=disable"), false).await?;

    // A server that refuses plain text.
    let hba = server.socket_folder().join("data/pg_hba.conf");
    let lines = std::fs::read_to_string(&hba).context("read pg_hba.conf")?;
    std::fs::write(&hba, format!("hostnossl all postrider_relay all reject\n{lines}")).context("write it")?;
    server.reload()?;
    let plain = with_url(&env, "localhost", "sslmode=disable");
    let reloaded = testenv::eventually("the reload", LIMIT, async || {
        Ok(env
            .text("select (count(*) > 0)::text from pg_hba_file_rules where type = 'hostnossl'")
            .await?
            .eq("true")
            .then_some(()))
    });
    reloaded.await?;
    let error = expect_fatal_error(&plain, &["SQLSTATE 28000", "pg_hba.conf"]).await?;
    std::fs::write(&hba, lines).context("restore pg_hba.conf")?;
    assert_eq!(error.fixes, ["select pg_reload_conf()"]);
    env.apply_fixes(&error).await?;
    expect_delivery(&env, &plain, false).await?;
    expect_delivery(&env, &with_url(&env, "localhost", "sslmode=allow"), false).await
}

mod extended {
    use super::*;

    /// Runs a sample of the login matrix. `cargo xtask logins` runs all of it.
    #[tokio::test]
    async fn each_authentication_method_behaves_as_expected() -> Result<()> {
        let rows = testenv::logins::run(Path::new(BINARY), false, |row| println!("{row:?}")).await?;
        let failed: Vec<_> = rows.iter().filter(|row| row.found.is_err()).collect();
        anyhow::ensure!(failed.is_empty() && rows.len() > 10, "log in as expected: {failed:#?}");
        Ok(())
    }
}
