//! An ordinary role has installed a release, and a superuser or a member of that role upgrades it.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;
use testenv::{Postgres, PostgresOptions};

use super::{RELEASES, dumps};
use crate::support::{TestEnv, command, expect};

const OWNERS: &str = "select string_agg(distinct owner::regrole::text, ', ') from (
    select relowner from pg_class where relnamespace = 'postrider'::regnamespace
    union select proowner from pg_proc where pronamespace = 'postrider'::regnamespace) objects (owner)";
const DEFER: &str = "set local role postrider_consumer;
    select postrider.inbox_defer('mailer', 'E-1', 'body', '{}', '1 day', 'failed'), postrider.inbox_take('mailer')";

/// The server is private, because roles belong to the whole server.
async fn start() -> Result<Postgres> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let roles = r#"create role "Shop owner"; create role postrider_relay; create role postrider_writer;
        create role postrider_operator; create role postrider_consumer"#;
    server.connect("postgres").await?.batch_execute(roles).await?;
    Ok(server)
}

async fn install(server: &Postgres, dump: &str) -> Result<TestEnv> {
    let env = TestEnv::sharing_roles_on(server, "owners").await?;
    let name = env.name();
    let dump = dumps::read(&Path::new(RELEASES).join(dump), name)?;
    env.execute(&format!(
        r#"grant create on database {name} to "Shop owner"; set role "Shop owner"; set check_function_bodies = off;
        {dump}; reset role"#
    ))
    .await?;
    Ok(env)
}

async fn apply_files(env: &TestEnv, files: &str) -> Result<()> {
    for file in files.split(' ') {
        env.execute(&expect(&env.admin, &format!("sql {file}"), 0).await?.0).await?;
    }
    Ok(())
}

/// Upgrades with `init`. A dump has no slot, so the relay is set up anew.
async fn init(env: &TestEnv, arguments: &str) -> Result<()> {
    env.execute("delete from postrider.relay; delete from postrider.outbox").await?;
    expect(&env.admin, arguments, 0).await.map(drop)
}

async fn findings(env: &TestEnv, number: &str) -> Result<Vec<Value>> {
    let mut findings: Vec<Value> = serde_json::from_str(&command(&env.admin, "doctor --json").await?.stdout)?;
    findings.retain(|finding| finding["number"] == number);
    Ok(findings)
}

#[tokio::test]
async fn new_objects_go_to_the_owner_of_the_existing_functions() -> Result<()> {
    let server = start().await?;
    for release in ["0.1.0-pre2", "0.4.0"] {
        for method in ["init", "files", "dry run"] {
            let env = install(&server, &format!("{release}/database.dump")).await?;
            match method {
                "init" => {
                    init(&env, "init --source polling").await?;
                    expect(&env.admin, "init --inbox", 0).await?;
                    env.write_event().await?;
                }
                "files" => apply_files(&env, "schema coverage polling roles inbox inbox_deferred").await?,
                _ => env.execute(&expect(&env.admin, "init --inbox --dry-run", 0).await?.0).await?,
            }
            assert_eq!(env.text(OWNERS).await?, r#""Shop owner""#, "{release} with {method}");
            env.execute(DEFER).await.with_context(|| format!("{release} with {method}"))?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_inbox_keeps_an_owner_that_differs_from_that_of_the_relay() -> Result<()> {
    let server = start().await?;
    let env = install(&server, "0.4.0/database.dump").await?;
    env.execute(
        "create role billing; grant usage on schema postrider to billing;
        do $$ declare object text; begin
            for object in select 'function ' || oid::regprocedure from pg_proc where proname like 'inbox%'
                union select 'table ' || oid::regclass from pg_class where relname like 'inbox%' and relkind = 'r'
            loop execute format('alter %s owner to billing', object); end loop;
        end $$",
    )
    .await?;
    init(&env, "init").await?;
    expect(&env.admin, "init --inbox", 0).await?;
    assert_eq!(env.text(OWNERS).await?, r#""Shop owner", billing"#);
    env.execute(DEFER).await?;
    assert_eq!(findings(&env, "PR-150").await?, [Value::Null; 0]);
    Ok(())
}

#[tokio::test]
async fn a_member_is_told_the_grant_that_the_owner_lacks() -> Result<()> {
    let server = start().await?;
    let env = install(&server, "0.4.0/database.dump").await?;
    env.execute(
        r#"create role deployer login password 'secret' in role "Shop owner";
        alter schema postrider owner to deployer; grant usage on schema postrider to "Shop owner""#,
    )
    .await?;
    let member = env.admin.clone().set("postgres.url", env.scope.postgres_url("deployer", "secret"));
    let grant = r#"grant create on schema postrider to "Shop owner""#;
    let (_, error) = expect(&member, "init --inbox", 1).await?;
    assert!(error.contains(grant), "{error}");

    env.execute(grant).await?;
    expect(&member, "init --inbox", 0).await?;
    assert_eq!(env.text(OWNERS).await?, r#""Shop owner""#);
    env.execute(DEFER).await?;
    Ok(())
}

#[tokio::test]
async fn doctor_cures_the_mixture_that_an_earlier_upgrade_has_left() -> Result<()> {
    let server = start().await?;
    let env = install(&server, "0.4.0/database.dump").await?;
    let newest = env.text("select max(oid)::text from pg_proc").await?;
    apply_files(&env, "schema coverage inbox inbox_deferred").await?;
    env.execute(&format!(
        "alter table postrider.cancellation owner to postgres;
        alter table postrider.quarantine owner to postgres;
        do $$ declare object regprocedure; begin
            for object in select oid from pg_proc where oid > {newest}
            loop execute format('alter function %s owner to postgres', object); end loop;
        end $$"
    ))
    .await?;
    assert!(env.execute(DEFER).await.is_err());
    let (_, warning) = expect(&env.admin, "init --inbox", 0).await?;
    assert!(warning.contains(r#"functions of the inbox run as "Shop owner""#), "{warning}");

    let found = findings(&env, "PR-150").await?;
    assert_eq!(found.len(), 2, "one for the relay and one for the inbox: {found:#?}");
    for fix in found.iter().filter_map(|finding| finding["cure"].as_array()).flatten() {
        env.execute(fix.as_str().context("read the fix")?).await?;
    }
    assert_eq!(env.text(OWNERS).await?, r#""Shop owner""#);
    env.execute(DEFER).await?;
    assert_eq!(findings(&env, "PR-150").await?, [Value::Null; 0]);
    Ok(())
}
