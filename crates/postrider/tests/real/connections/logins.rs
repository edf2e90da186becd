//! Servers and logins that are wrong: each stop's cure is carried out.

use anyhow::{Context as _, Result};
use testenv::{Postgres, PostgresOptions, Scope};

use crate::support::{FatalError, LIMIT, RelayProcess, TestEnv, expect, expect_fatal_error};

const PASSWORD: &str = "relay-secret";

/// A role like the relay's but one that a test may spoil: the shared one belongs to all tests.
async fn role(env: &mut TestEnv, attributes: &str) -> Result<String> {
    let role = env.rig.scope.named("role");
    env.execute(&format!("create role {role} {attributes} in role postrider_relay")).await?;
    let url = env.rig.scope.postgres_url(&role, PASSWORD);
    env.rig.program = env.rig.program.clone().set("postgres.url", url);
    Ok(role)
}

/// The configured password is for a person to fill in.
fn fill_in(stop: FatalError) -> FatalError {
    let fixes = stop.fixes.iter().map(|fix| fix.replace("<the password that is configured>", PASSWORD));
    FatalError { fixes: fixes.collect(), ..stop }
}

#[tokio::test]
async fn a_role_that_may_not_replicate_is_told_the_attribute() -> Result<()> {
    let mut env = TestEnv::new("no replication").await?;
    let role = role(&mut env, "login password 'relay-secret'").await?;
    let stop = env.expect_error_and_fix(&["SQLSTATE 42501", "the attribute is not inherited"]).await?;
    assert_eq!(stop.fixes, [format!("alter role {role} replication")]);
    Ok(())
}

#[tokio::test]
async fn a_wrong_password_is_a_stop() -> Result<()> {
    let mut env = TestEnv::new("wrong password").await?;
    let role = role(&mut env, "login replication password 'wr0ng-secret'").await?;
    let stop =
        fill_in(expect_fatal_error(&env.rig.program, &["SQLSTATE 28P01", "postgres.password_file"]).await?);
    assert_eq!(stop.fixes, [format!("alter role {role} password '{PASSWORD}'")]);
    env.apply_fixes(&stop).await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn a_role_that_is_missing_or_may_not_log_in_is_a_stop() -> Result<()> {
    let mut env = TestEnv::new("no login").await?;
    let role = role(&mut env, "nologin replication password 'relay-secret'").await?;
    let stop = env.expect_error_and_fix(&["SQLSTATE 28000", "the role has no LOGIN"]).await?;
    assert_eq!(stop.fixes, [format!("alter role {role} login")]);

    env.execute(&format!("drop role {role}")).await?;
    // The server tells a stranger no more than that the password is wrong.
    let stop = fill_in(expect_fatal_error(&env.rig.program, &["SQLSTATE 28P01"]).await?);
    assert_eq!(stop.fixes, [format!("alter role {role} password '{PASSWORD}'")]);
    Ok(())
}

#[tokio::test]
async fn a_database_that_does_not_exist_is_a_stop() -> Result<()> {
    let env = TestEnv::new("no database").await?;
    let name = env.rig.scope.named("new");
    let url = |url: String| url.replacen(&format!("/{}", env.name()), &format!("/{name}"), 1);
    let program = env.rig.program.clone().set("postgres.url", url(env.rig.relay_url()));
    let admin = env.rig.admin.clone().set("postgres.url", url(env.rig.scope.admin_url()));
    let stop = expect_fatal_error(&program, &["SQLSTATE 3D000", "does not exist"]).await?;
    assert_eq!(stop.fixes, [format!("create database {name}"), "postrider init".to_owned()]);
    // A slot belongs to one database: this name is taken by the test's own.
    env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
    env.apply_fix(&stop.fixes[0]).await?;
    expect(&admin, "init", 0).await?;
    // In the new database the role has no rights yet, which is another stop with its cure.
    let rights = expect_fatal_error(&program, &["SQLSTATE 42501"]).await?;
    let sql = testenv::Sql::connect(&url(env.rig.scope.admin_url())).await?;
    for fix in &rights.fixes {
        sql.batch_execute(fix).await.with_context(|| format!("carry out {fix}"))?;
    }
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_server_that_does_not_decode_is_a_stop() -> Result<()> {
    let options = PostgresOptions { fsync: false, wal_level: "replica", ..PostgresOptions::default() };
    let mut server = Postgres::start(options).await?;
    let scope = Scope::shared("wal level").await?;
    let addresses = testenv::Addresses { postgres_port: server.port(), ..scope.addresses().clone() };
    let mut env = TestEnv::uninitialized(Scope::create(addresses, "wal level").await?).await?;
    let says = ["wal_level is replica", "takes effect when the server is restarted"];
    // `init` says the same, and leaves what does not need it.
    let (_, stderr) = expect(&env.rig.admin, "init", 1).await?;
    assert!(says.iter().all(|part| stderr.contains(part)), "{stderr}");
    env.rig.grant().await?;
    let stop = expect_fatal_error(&env.rig.program, &says).await?;
    assert_eq!(stop.fixes, ["alter system set wal_level = 'logical'", "postrider init"]);
    env.apply_fix(&stop.fixes[0]).await?;
    server.restart(testenv::Stop::Fast).await?;
    env.sql = env.rig.sql().await?;
    env.apply_fix(&stop.fixes[1]).await?;
    env.expect_delivery().await
}
