//! Maintenance of Postrider's own tables and of the outbox.

use anyhow::{Context as _, Result};
use testenv::{Scope, eventually};

use super::fixture::stock_server;
use crate::support::{LIMIT, RelayProcess, TestEnv, expect, with_shared_broker};

/// Applies the fixes that `doctor` prints, after checking that it names `cause`.
async fn apply_doctors_fixes(env: &TestEnv, cause: &str) -> Result<()> {
    let (stdout, stderr) = expect(&env.program, "doctor", 1).await?;
    let text = stdout + &stderr;
    assert!(text.contains(cause), "{text}");
    let fixes = text.lines().filter_map(|line| line.split_once("cure: "));
    // Other fixes would change the shared server.
    for (_, fix) in fixes.filter(|(_, fix)| fix.contains(" postrider")) {
        env.apply_fix(fix).await.with_context(|| text.clone())?;
    }
    Ok(())
}

#[tokio::test]
async fn a_relay_is_not_ready_until_its_tables_are_sound() -> Result<()> {
    let env = TestEnv::polling("own tables").await?;
    let mut relay = env.start_relay().await?;
    for (change, cause) in [
        ("alter table postrider.captured enable row level security", "captured has row-level security"),
        ("alter table postrider.poller set unlogged", "poller is unlogged"),
        ("create rule r as on delete to postrider.staged do instead nothing", "staged has the rule r"),
    ] {
        env.execute(change).await?;
        relay.wait_reason("postgres", LIMIT).await?;
        relay.wait_log(cause, LIMIT).await?;
        apply_doctors_fixes(&env, cause).await?;
        relay.wait_ready(LIMIT).await?;
    }
    env.write_some().await?;
    env.verify_polled(relay).await
}

#[tokio::test]
async fn the_printed_fix_restores_commits_after_the_tables_get_another_owner() -> Result<()> {
    let server = stock_server().await?;
    let mut env =
        TestEnv::uninitialized(Scope::create(with_shared_broker(&server).await?, "owner").await?).await?;
    env.execute(&format!(
        "create role app login password 'relay-secret'; create role heir; alter database {} owner to app",
        env.name()
    ))
    .await?;
    let app = env.admin.clone().set("postgres.url", env.scope.postgres_url("app", "relay-secret"));
    expect(&app, "init --source polling", 0).await?;
    env.program = env.admin.clone();
    env.execute(
        "do $$ declare t text; begin
             for t in select tablename from pg_tables where schemaname = 'postrider' loop
                 execute format('alter table postrider.%I owner to heir', t);
             end loop; end $$",
    )
    .await?;
    let emit = "select postrider.emit('a', '1', 'e', '{}') from generate_series(1, ";
    assert!(env.execute(&format!("{emit} 1)")).await.is_err());
    apply_doctors_fixes(&env, "owns the polling functions").await?;
    for events in [1, 300] {
        env.execute(&format!("{emit} {events})")).await?;
    }
    expect(&env.admin, "status", 0).await.map(drop)
}

#[tokio::test]
async fn the_lease_is_kept_during_a_slow_startup_scan() -> Result<()> {
    let mut env = TestEnv::polling("slow scan").await?;
    env.set("polling.lease_ms", "2000");
    env.execute(
        "create or replace function postrider.sequence_problem(slot_name text, thorough boolean) returns text
         language sql as 'select null::text from pg_sleep(case when thorough then 5 else 0 end)'",
    )
    .await?;
    env.write_some().await?;
    let relays = [RelayProcess::start(&env.program)?, RelayProcess::start(&env.program)?];
    env.wait_acknowledged().await?;
    let active = relays.iter().filter(|relay| relay.log_text().contains("this relay has the lease"));
    assert_eq!(active.count(), 1);
    Ok(())
}

#[tokio::test]
async fn init_displaces_autovacuum() -> Result<()> {
    let server = stock_server().await?;
    let env =
        TestEnv::uninitialized(Scope::create(with_shared_broker(&server).await?, "vacuum").await?).await?;
    env.execute(
        "create table public.events (id uuid, aggregate_type text, aggregate_id text, event_type text, payload json)
             with (autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1);
         insert into public.events (event_type) select repeat('x', 500) from generate_series(1, 20000)",
    )
    .await?;
    // The first statement reports the inserts to the statistics.
    for statement in
        ["select pg_sleep(1)", "alter system set autovacuum = on", "alter system set autovacuum_naptime = 1"]
    {
        env.execute(statement).await?;
    }
    env.execute("select pg_reload_conf()").await?;
    let locks = "select count(*)::text from pg_locks where relation = 'public.events'::regclass";
    eventually("autovacuum", LIMIT, async || Ok((env.text(locks).await? != "0").then_some(()))).await?;
    expect(&env.admin.clone().set("outbox.table", "public.events"), "init --source polling", 0)
        .await
        .map(drop)
}
