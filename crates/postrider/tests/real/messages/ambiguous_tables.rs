//! `init` refuses a table whose messages would be wrong, unless a relay already reads it.

use anyhow::{Result, ensure};
use testenv::Scope;

use crate::support::{TestEnv, expect};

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
