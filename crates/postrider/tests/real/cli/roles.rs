//! `init --roles` as an administrator who is not a superuser, and the grants that the manual shows.

use anyhow::{Context as _, Result};
use testenv::relay::Program;
use testenv::{Postgres, PostgresOptions, Sql};

use crate::support::{TestEnv, expect};

/// Starts a private server, because roles belong to the whole server. Its database is owned by the role `admin`.
async fn managed_server(attributes: &str) -> Result<(Postgres, TestEnv, Program)> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let env = TestEnv::uninitialized_on(&server, "roles").await?;
    let name = env.name();
    env.execute(&format!(
        "create role admin login {attributes} password 'relay-secret'; alter database {name} owner to admin"
    ))
    .await?;
    let admin = env.admin.clone().set("postgres.url", env.scope.postgres_url("admin", "relay-secret"));
    Ok((server, env, admin))
}

const CREATED: &str = "
    select concat((select string_agg(slot_name, ' ') from pg_replication_slots), to_regnamespace('postrider'),
      (select string_agg(pubname, ' ') from pg_publication),
      (select string_agg(rolname, ' ') from pg_roles where rolname like 'postrider%'))";

mod versioned {
    use super::*;

    #[tokio::test]
    async fn a_refused_role_leaves_nothing_behind_and_the_fix_works() -> Result<()> {
        let (_server, env, admin) = managed_server("replication").await?;
        let (_, error) = expect(&admin, "init --roles --source wal", 1).await?;
        assert!(error.contains("requires CREATEROLE"), "{error}");
        assert_eq!(env.text(CREATED).await?, "");

        // From version 16, a role may pass the attribute on.
        let attribute = if env.postgres_version().await? < 16 { "replication" } else { "noreplication" };
        env.execute(&format!("alter role admin createrole {attribute}")).await?;
        let (_, error) = expect(&admin, "init --roles --source wal", 1).await?;
        assert!(
            error.contains("the REPLICATION attribute") && !error.contains("requires CREATEROLE"),
            "{error}"
        );
        assert!(error.contains("grant rds_replication to postrider_relay"), "{error}");
        assert_eq!(env.text(CREATED).await?, "");

        let fixes: Vec<_> = error.lines().filter_map(|line| line.strip_prefix("  cure: ")).collect();
        let [as_admin, as_superuser, "postrider init --roles"] = fixes[..] else { panic!("{error}") };
        env.execute(&format!("set role admin; {as_admin}; reset role; {as_superuser}")).await?;
        env.execute("alter role admin replication; alter role postrider_relay password 'relay-secret'")
            .await?;
        expect(&admin, "init --roles --source wal", 0).await?;
        env.expect_delivery().await
    }

    #[tokio::test]
    async fn the_relay_joins_rds_replication_where_that_role_exists() -> Result<()> {
        let (_server, env, admin) = managed_server("createrole replication").await?;
        env.execute("create role rds_replication; grant rds_replication to admin with admin option").await?;
        expect(&admin, "init --roles --source wal", 0).await?;
        let relay =
            "select concat(rolcanlogin, rolreplication, pg_has_role(oid, 'rds_replication', 'member'))
            from pg_roles where rolname = 'postrider_relay'";
        assert_eq!(env.text(relay).await?, "tft");
        Ok(())
    }
}

#[tokio::test]
async fn polling_roles_need_only_createrole_and_the_documented_grant_allows_only_inserts() -> Result<()> {
    let (_server, env, admin) = managed_server("createrole").await?;
    expect(&admin, "init --roles --source polling", 0).await?;
    env.execute("alter role postrider_relay password 'relay-secret'").await?;

    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/security.md"))?;
    let mut examples = manual.split("```").filter_map(|block| block.strip_prefix("sql"));
    let grants = examples.find(|block| block.contains("shop_app")).context("find the example")?;
    env.execute(&format!("create role shop_app login password 'relay-secret'; {grants}")).await?;
    let application = Sql::connect(&env.scope.postgres_url("shop_app", "relay-secret")).await?;
    let id: String =
        application.query_one("select postrider.emit('order', '1', 'placed', '{}')::text", &[]).await?.get(0);
    for statement in ["select payload from postrider.outbox", "delete from postrider.outbox"] {
        let error = application.batch_execute(statement).await.expect_err(statement);
        assert_eq!(error.code().map(tokio_postgres::error::SqlState::code), Some("42501"));
    }
    let mut relay = env.start_relay().await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}
