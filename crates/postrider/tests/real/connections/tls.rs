//! Both sides encrypted, by certificates of private authorities.

use std::path::Path;

use anyhow::{Context as _, Result};
use testenv::relay::Program;
use testenv::{Certificates, Postgres, PostgresOptions, Tls};

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, expect_fatal_error};

fn authority(certificates: Option<&Certificates>) -> Result<&str> {
    certificates.context("the server has certificates")?.authority().to_str().context("UTF-8")
}

/// The relay as it is configured, but with this host and these words behind its URL.
fn with_url(env: &TestEnv, host: &str, words: &str) -> Program {
    let url = env.rig.relay_url().replace("@127.0.0.1:", &format!("@{host}:"));
    env.rig.program.clone().set("postgres.url", format!("{url}?{words}"))
}

/// It delivers, and all its sessions are encrypted or none is.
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
    let three = format!("{encrypted} {encrypted} {encrypted}");
    assert_eq!(sessions, three, "the admin session, the walsender, and the quarantine's");
    relay.expect_drain().await
}

/// It is not let in, says why, and goes on trying.
async fn expect_refusal(program: &Program, reason: &str, says: &str) -> Result<()> {
    let mut relay = RelayProcess::start(program)?;
    let line = relay.wait_log("reconnecting", LIMIT).await?;
    assert!(line.contains(says), "expect {says:?} in {line}");
    relay.wait_reason(reason, LIMIT).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn the_database_is_believed_by_its_certificate() -> Result<()> {
    let options = PostgresOptions { fsync: false, tls: Tls::Offered, ..PostgresOptions::default() };
    let server = Postgres::start(options.clone()).await?;
    let ours = authority(server.certificates())?;
    let stranger = Postgres::start(options).await?;
    let theirs = authority(stranger.certificates())?;
    let env = TestEnv::on_server(&server, "tls postgres").await?;

    let full = format!("sslmode=verify-full&sslrootcert={ours}");
    expect_delivery(&env, &with_url(&env, "localhost", &full), true).await?;
    expect_delivery(&env, &with_url(&env, "127.0.0.1", &full), true).await?;
    // Another name at the same address.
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
    let stop = testenv::eventually("the reload", LIMIT, async || {
        Ok(env
            .text("select (count(*) > 0)::text from pg_hba_file_rules where type = 'hostnossl'")
            .await?
            .eq("true")
            .then_some(()))
    });
    stop.await?;
    let stop = expect_fatal_error(&plain, &["SQLSTATE 28000", "pg_hba.conf"]).await?;
    std::fs::write(&hba, lines).context("let everybody in again")?;
    assert_eq!(stop.fixes, ["select pg_reload_conf()"]);
    env.apply_fixes(&stop).await?;
    expect_delivery(&env, &plain, false).await?;
    expect_delivery(&env, &with_url(&env, "localhost", "sslmode=allow"), false).await
}

/// The rest of them is `cargo xtask logins`.
#[tokio::test]
async fn one_login_of_each_kind_ends_as_it_should() -> Result<()> {
    let rows = testenv::logins::run(Path::new(BINARY), false, |row| println!("{row:?}")).await?;
    let failed: Vec<_> = rows.iter().filter(|row| row.found.is_err()).collect();
    anyhow::ensure!(failed.is_empty() && rows.len() > 10, "log in as expected: {failed:#?}");
    Ok(())
}
