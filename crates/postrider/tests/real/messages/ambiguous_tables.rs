//! `init` refuses a table whose messages would be wrong, unless a relay already reads it.

use anyhow::{Context as _, Result, ensure};
use testenv::Scope;

use crate::support::{LIMIT, TestEnv, expect};

const COLUMNS: &str =
    "id serial primary key, aggregate_type text default 'order', aggregate_id text default '1',
    event_type text default 'placed', payload json";

#[tokio::test]
async fn an_ambiguous_table_is_refused_before_anything_is_created() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("ambiguous").await?).await?;
    env.execute(&format!(
        "alter database {} set timezone = 'JST-9';
         create table invoices ({COLUMNS}, due_at timestamptz); create table timers ({COLUMNS}, due_at timestamp);
         create table local ({COLUMNS}, occurred_at timestamp default now());
         create table a ({COLUMNS}); create table b ({COLUMNS})",
        env.name()
    ))
    .await?;
    for (tables, due, phrases) in [
        ("invoices", "", ["cure: set outbox.due = \"due_at\"", "outbox.due = \"none\""]),
        ("timers", "due_at", ["has no time zone", "type timestamptz using due_at at time zone 'JST-9'"]),
        ("local", "", ["has no time zone", "type timestamptz using occurred_at at time zone 'JST-9'"]),
        ("a,b", "", ["message ids collide", "cure: set message.id"]),
    ] {
        let program = env.admin.clone().set("outbox.table", tables).set("outbox.due", due);
        let (_, error) = expect(&program, "init", 1).await?;
        ensure!(phrases.iter().all(|phrase| error.contains(phrase)), "{error}");
    }
    assert_eq!(env.text("select count(*)::text from pg_namespace where nspname = 'postrider'").await?, "0");
    Ok(())
}

#[tokio::test]
async fn a_relay_keeps_its_ambiguous_table_but_gets_no_further_one() -> Result<()> {
    let table = format!("create table invoices ({COLUMNS}, due_at timestamptz)");
    let settings = [("outbox.table", "invoices"), ("outbox.due", "none")];
    let mut env = TestEnv::with_tables("ambiguous upgrade", &table, &settings).await?;
    expect(&env.admin, "doctor", 0).await?;

    env.set("outbox.due", "");
    expect(&env.admin, "init", 0).await?;
    let (report, _) = expect(&env.admin, "doctor", 1).await?;
    ensure!(report.contains("PR-130") && report.contains("set outbox.due = \"due_at\""), "{report}");
    let mut relay = env.start_relay().await?;
    env.execute("insert into invoices (due_at) values (now() + interval '30 days')").await?;
    env.wait_message("1").await?;
    relay.expect_drain().await?;

    env.execute("create table added (like invoices including all)").await?;
    let (_, error) = expect(&env.admin.clone().set("outbox.table", "invoices,added"), "init", 1).await?;
    ensure!(error.contains("of public.added looks like") && !error.contains("of public.invoices"), "{error}");
    Ok(())
}

#[tokio::test]
async fn marking_refuses_a_unique_index_of_the_pending_rows() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("pending index").await?).await?;
    env.execute(&format!(
        "create table events ({COLUMNS}, sent_at timestamptz, token text); grant select, update on events to public;
         create unique index pending on events (aggregate_id) where sent_at is null;
         create unique index for_the_poller on events (event_type, id) where sent_at is null;
         create unique index tokens on events (token) where token is not null"
    ))
    .await?;
    env.set("outbox.table", "events");
    env.set("outbox.published_at", "sent_at");
    let (_, error) = expect(&env.admin, "init --existing skip", 1).await?;
    ensure!(
        error.contains("public.pending allows") && error.matches("the unique index").count() == 1,
        "{error}"
    );

    let start = error.find("comment on index").context("find the comment")?;
    env.execute(error[start..].lines().next().unwrap_or_default()).await?;
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    expect(&env.admin, "doctor", 0).await?;

    env.execute("comment on index pending is null").await?;
    expect(&env.admin, "init", 0).await?;
    let (report, _) = expect(&env.admin, "doctor", 1).await?;
    ensure!(report.contains("PR-136"), "{report}");
    let (_, error) = expect(&env.admin, "init --existing publish", 1).await?;
    ensure!(error.contains("public.pending allows"), "{error}");
    let mut relay = env.start_relay().await?;
    relay.wait_log("public.pending allows", LIMIT).await?;
    relay.expect_drain().await
}
