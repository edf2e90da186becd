//! `doctor`'s advice must not damage objects that Postrider shares with other systems.

use anyhow::{Result, ensure};

use crate::support::{TestEnv, command, expect};

/// Runs the script of `doctor --fix` and returns it.
async fn run_fix_script(env: &TestEnv) -> Result<String> {
    // For the relay's role, the script would also grant server-wide privileges.
    let script = command(&env.admin, "doctor --fix").await?.stdout;
    env.execute(&script).await?;
    Ok(script)
}

/// Returns whether a publication includes inserts, updates and deletes.
async fn operations(env: &TestEnv, name: &str) -> Result<String> {
    env.text(&format!(
        "select (pubinsert, pubupdate, pubdelete)::text from pg_publication where pubname = '{name}'"
    ))
    .await
}

#[tokio::test]
async fn missing_replica_identity_does_not_change_other_publications() -> Result<()> {
    let tables = "create table events (id uuid, aggregate_type text, aggregate_id text, event_type text, payload json);
        create publication warehouse for all tables";
    let env = TestEnv::with_tables("fix warehouse", tables, &[("outbox.table", "public.events")]).await?;
    let script = run_fix_script(&env).await?;
    ensure!(
        script.contains("-- decide, then run: alter table public.events replica identity full;"),
        "{script}"
    );
    ensure!(!script.contains("alter publication") && !script.contains("\nalter system"), "{script}");
    assert_eq!(operations(&env, "warehouse").await?, "(t,t,t)");
    Ok(())
}

#[tokio::test]
async fn configured_publication_is_altered_only_if_it_has_no_other_tables() -> Result<()> {
    let env = TestEnv::new("fix publication").await?;
    let alter = format!("alter publication {}", env.name());
    env.execute(&format!(
        "create table orders (id int); {alter} add table orders; {alter} set (publish = 'delete')"
    ))
    .await?;
    run_fix_script(&env).await?;
    assert_eq!(operations(&env, env.name()).await?, "(f,f,t)");

    env.execute(&format!("{alter} drop table orders")).await?;
    run_fix_script(&env).await?;
    assert_eq!(operations(&env, env.name()).await?, "(t,f,t)");
    expect(&env.program, "doctor", 0).await.map(drop)
}
