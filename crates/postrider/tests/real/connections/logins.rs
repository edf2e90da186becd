//! Failed logins and an unsuitable `wal_level` stop the relay, and the printed fix resolves the problem.

use anyhow::{Context as _, Result};
use testenv::{Postgres, PostgresOptions, Scope};

use crate::support::{LIMIT, RelayProcess, TestEnv, expect, expect_fatal_error};

const PASSWORD: &str = "relay-secret";

/// Switches the relay to a new role with these attributes.
async fn use_new_role(env: &mut TestEnv, attributes: &str) -> Result<String> {
    let role = env.scope.named("role");
    env.execute(&format!("create role {role} {attributes} in role RELAY_ROLE")).await?;
    let url = env.scope.postgres_url(&role, PASSWORD);
    env.program = env.program.clone().set("postgres.url", url);
    Ok(role)
}

/// Expects a failed login without a printed fix. The server does not report why it has rejected a password.
async fn expect_refusal_without_fix(env: &TestEnv, possible_cause: &str) -> Result<()> {
    let log = RelayProcess::start(&env.program)?.expect_exit(1).await?;
    assert!(log.contains("SQLSTATE 28P01") && log.contains(possible_cause) && !log.contains("cure"), "{log}");
    Ok(())
}

#[tokio::test]
async fn missing_replication_attribute_is_fatal() -> Result<()> {
    let mut env = TestEnv::new("no replication").await?;
    let role = use_new_role(&mut env, "login password 'relay-secret'").await?;
    let error = env.expect_error_and_fix(&["SQLSTATE 42501", "the attribute is not inherited"]).await?;
    assert_eq!(error.fixes, [format!("alter role {role} replication")]);
    Ok(())
}

#[tokio::test]
async fn a_warning_on_the_replication_connection_is_logged() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("server warning").await?).await?;
    expect(&env.admin, "init --source wal", 0).await?;
    // Each new session warns that this setting is invalid.
    env.execute(&format!("alter database {} set default_text_search_config = 'missing'", env.name())).await?;
    let mut relay = env.admin.run()?;
    relay.wait_log("PostgreSQL warns on the replication connection: invalid value", LIMIT).await?;
    relay.wait_ready(LIMIT).await?;
    relay.terminate(LIMIT).await.map(drop)
}

#[tokio::test]
async fn wrong_password_is_fatal() -> Result<()> {
    let mut env = TestEnv::new("wrong password").await?;
    let role = use_new_role(&mut env, "login replication password 'wr0ng-secret'").await?;
    expect_refusal_without_fix(&env, "postgres.password_file").await?;
    env.execute(&format!("alter role {role} password '{PASSWORD}'")).await?;
    env.expect_delivery().await?;

    let without_password = env.scope.postgres_url(&role, "").replace(":@", "@");
    let program = env.program.clone().set("postgres.url", without_password);
    let log = RelayProcess::start(&program)?.expect_exit(1).await?;
    assert!(log.contains("add the password to postgres.url"), "{log}");
    Ok(())
}

#[tokio::test]
async fn missing_or_nologin_role_is_fatal() -> Result<()> {
    let mut env = TestEnv::new("no login").await?;
    let role = use_new_role(&mut env, "nologin replication password 'relay-secret'").await?;
    let error = env.expect_error_and_fix(&["SQLSTATE 28000", "the role has no LOGIN"]).await?;
    assert_eq!(error.fixes, [format!("alter role {role} login")]);

    env.execute(&format!("drop role {role}")).await?;
    // PostgreSQL reports an unknown role as a wrong password.
    expect_refusal_without_fix(&env, "the role does not exist").await
}

#[tokio::test]
async fn missing_database_is_fatal() -> Result<()> {
    let env = TestEnv::new("no database").await?;
    let name = env.scope.named("new");
    let url = |url: String| url.replacen(&format!("/{}", env.name()), &format!("/{name}"), 1);
    let program = env.program.clone().set("postgres.url", url(env.relay_url()));
    let admin = env.admin.clone().set("postgres.url", url(env.scope.admin_url()));
    let error = expect_fatal_error(&program, &["SQLSTATE 3D000", "does not exist"]).await?;
    assert_eq!(error.fixes, [format!("create database {name}"), "postrider init".to_owned()]);
    // Slot names are unique per server, so the name must be freed for the new database.
    env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
    env.apply_fix(&error.fixes[0]).await?;
    expect(&admin, "init", 0).await?;
    // The role has no privileges in the new database yet, which is a second fatal error.
    let denied = expect_fatal_error(&program, &["SQLSTATE 42501"]).await?;
    let sql = testenv::Sql::connect(&url(env.scope.admin_url())).await?;
    for fix in &denied.fixes {
        sql.batch_execute(fix).await.with_context(|| format!("apply {fix}"))?;
    }
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn insufficient_wal_level_is_fatal() -> Result<()> {
    let options = PostgresOptions { fsync: false, wal_level: "replica", ..PostgresOptions::default() };
    let mut server = Postgres::start(options).await?;
    let mut env = TestEnv::uninitialized_on(&server, "wal level").await?;
    if env.postgres_version().await? >= 19 {
        // The slot raises the level without a restart.
        expect(&env.admin, "init", 0).await?;
        env.grant().await?;
        expect(&env.program, "doctor", 0).await?;
        return env.expect_delivery().await;
    }
    let phrases = ["wal_level is replica", "takes effect when the server is restarted"];
    // `init` reports the same error, after creating the objects that do not need logical decoding.
    let (_, stderr) = expect(&env.admin, "init", 1).await?;
    assert!(phrases.iter().all(|part| stderr.contains(part)), "{stderr}");
    env.grant().await?;
    let error = expect_fatal_error(&env.program, &phrases).await?;
    assert_eq!(error.fixes, ["alter system set wal_level = 'logical'", "postrider init"]);
    env.apply_fix(&error.fixes[0]).await?;
    server.restart(testenv::Stop::Fast).await?;
    env.sql = env.scope.connect().await?;
    env.apply_fix(&error.fixes[1]).await?;
    env.expect_delivery().await
}
