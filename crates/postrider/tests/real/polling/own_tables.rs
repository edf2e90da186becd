//! Maintenance of Postrider's own tables and of the outbox.

use anyhow::{Context as _, Result};
use postrider_postgres::{Admin, Error, Lease, LeaseHolder, Quarantine, RelayTarget, Server};
use postrider_relay::quarantine::task::Task;
use testenv::relay::Program;
use testenv::{Postgres, eventually};

use super::fixture::stock_server;
use crate::support::{LIMIT, RelayProcess, TestEnv, command, expect};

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

/// Returns an empty database whose owner `app` is no superuser, and the binary that connects as that role.
async fn owned_by_app(server: &Postgres) -> Result<(TestEnv, Program)> {
    let env = TestEnv::uninitialized_on(server, "owner").await?;
    env.execute(&format!(
        "create role app login password 'relay-secret'; alter database {} owner to app",
        env.name()
    ))
    .await?;
    let app = env.admin.clone().set("postgres.url", env.scope.postgres_url("app", "relay-secret"));
    Ok((env, app))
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
async fn a_quarantine_task_that_meets_row_level_security_first_is_retried() -> Result<()> {
    let env = TestEnv::polling("task policy").await?;
    let server = Server::parse(&env.scope.postgres_url(env.scope.roles().relay(), "relay-secret"))?;
    let target = RelayTarget::new(env.name(), env.name(), vec!["postrider.outbox".parse()?])?;
    let holder = LeaseHolder { process: 1, session: 1 };
    // The lease outlasts the test, because it cannot be renewed while its table has row-level security.
    let _lease = Lease::acquire(&Admin::connect(&server).await?, &target, holder, LIMIT * 10).await?;
    let prune = async || {
        let mut quarantine = Quarantine::connect_with_lease(&server, &target, holder).await?;
        quarantine.perform_task(&Task::Prune { after: None, keep: LIMIT }).await.map(drop)
    };
    for table in ["captured", "poller"] {
        env.execute(&format!("alter table postrider.{table} enable row level security")).await?;
        let (result, cause) = (prune().await, format!("{table} has row-level security"));
        assert!(matches!(&result, Err(Error::Outage(why)) if why.message.contains(&cause)), "{result:?}");
        env.execute(&format!("alter table postrider.{table} disable row level security")).await?;
        prune().await?;
    }

    env.execute("revoke all on postrider.relay from RELAY_ROLE").await?;
    let result = prune().await;
    assert!(matches!(result, Err(Error::Stop(_))), "a missing privilege is fatal: {result:?}");
    Ok(())
}

#[tokio::test]
async fn a_relay_is_stalled_while_an_old_event_is_pending_for_an_unknown_reason() -> Result<()> {
    let mut env = TestEnv::polling("pending age").await?;
    env.set("http.stalled_after_ms", "1000");
    // The rounds succeed, but report no new number until "visible" has a row.
    env.execute(
        "create table postrider.visible (); grant select on postrider.visible to public;
         alter function postrider.poll rename to real_poll;
         create function postrider.poll(text, text, interval, bigint, bigint, text[]) returns jsonb language sql as $$
             select postrider.real_poll($1, $2, $3, $4, $5, $6)
                 || case when exists (table postrider.visible) then '{}' else jsonb_build_object('seen', $5) end $$",
    )
    .await?;
    let mut relay = env.start_relay().await?;
    env.write_some().await?;
    relay.wait_reason("stalled", LIMIT).await?;
    relay.wait_log("an event has been pending for", LIMIT).await?;
    env.execute("insert into postrider.visible default values").await?;
    relay.wait_ready(LIMIT).await?;
    env.verify_polled(relay).await
}

#[tokio::test]
async fn init_and_doctor_print_the_grant_that_lastval_needs() -> Result<()> {
    const WARNING: &str = "lastval() returns 0";
    let server = stock_server().await?;
    let (env, app) = owned_by_app(&server).await?;
    env.execute("create sequence public.invoice start 5000").await?;
    let lastval_after_commit = async || {
        env.execute("select nextval('invoice'), postrider.emit('a', '1', 'e', '{}')").await?;
        env.text("select lastval()::text").await
    };
    let (_, warning) = expect(&app, "init --source polling", 0).await?;
    let grant = "grant select on all sequences in schema public to app";
    assert!(warning.contains(WARNING) && warning.contains(grant), "{warning}");
    let doctor = command(&app, "doctor").await?.stdout;
    assert!(doctor.contains(grant), "{doctor}");
    assert_eq!(lastval_after_commit().await?, "0");

    env.execute(grant).await?;
    assert_eq!(lastval_after_commit().await?, "5001");
    let (_, warning) = expect(&app, "init", 0).await?;
    assert!(!warning.contains(WARNING), "{warning}");
    Ok(())
}

#[tokio::test]
async fn the_printed_fix_restores_commits_after_the_tables_get_another_owner() -> Result<()> {
    let server = stock_server().await?;
    let (mut env, app) = owned_by_app(&server).await?;
    expect(&app, "init --source polling", 0).await?;
    env.program = env.admin.clone();
    env.execute(
        "create role heir login password 'relay-secret'; grant usage on schema postrider to heir;
         do $$ declare t text; begin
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
    expect(&env.admin, "status", 0).await?;

    env.execute("alter table postrider.outbox disable trigger user").await?;
    let heir = env.admin.clone().set("postgres.url", env.scope.postgres_url("heir", "relay-secret"));
    let grant = "grant execute on function postrider.capture, postrider.finish_capture to heir";
    let (_, refusal) = expect(&heir, "recover", 1).await?;
    assert!(refusal.contains(grant), "{refusal}");
    env.execute(grant).await?;
    let printed = command(&heir, "recover").await?.stderr;
    let intact = "select bool_and(intact)::text from postrider.capture_triggers(null)";
    assert_eq!(env.text(intact).await?, "true", "{printed}");
    Ok(())
}

#[tokio::test]
async fn init_restores_a_dropped_table_without_losing_an_event() -> Result<()> {
    // On a shared server, the open transactions of other tests would hold the checkpoint back.
    let server = stock_server().await?;
    for table in
        ["captured", "poller", "relay", "scratch", "captured, postrider.relay", "captured, postrider.poller"]
    {
        let env = TestEnv::polling_on(&server, "dropped table").await?;
        env.write_some().await?;
        env.execute(&format!("drop table postrider.{table} cascade")).await?;
        let doctor = command(&env.admin, "doctor").await?;
        assert!((doctor.stdout + &doctor.stderr).contains("postrider init"), "{table}");
        expect(&env.admin, "init", 0).await.context(table)?;
        env.grant().await?;
        assert_eq!(
            env.gap_causes().await?,
            if table.starts_with("captured") { "trigger_changed" } else { "" },
            "{table}"
        );
        expect(&env.admin, "recover", 0).await?;
        env.write_some().await?;
        env.verify_polled(env.start_relay().await?).await.context(table)?;
    }
    Ok(())
}

#[tokio::test]
async fn the_cancellation_of_a_replay_is_kept_while_its_event_is_pending() -> Result<()> {
    let env = TestEnv::polling("old replay").await?;
    env.execute("select postrider.emit('order', '1', 'reminder', '{}', due_at => 'infinity')").await?;
    let mut relay = env.start_relay().await?;
    for command in ["replay --all", "replay --cancel"] {
        expect(&env.admin, command, 0).await?;
    }
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.execute(
        "insert into postrider.command (verb, argument) values ('retry', '{}');
         update postrider.command set requested_at = now() - interval '8 days'",
    )
    .await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("older than quarantine.retention_days", LIMIT).await?;
    let verbs = env.text("select string_agg(verb, ' ' order by id) from postrider.command").await?;
    assert_eq!(verbs, "start_replay cancel_replay");
    relay.expect_drain().await
}

#[tokio::test]
async fn changed_privileges_of_public_are_reported_and_restored() -> Result<()> {
    let env = TestEnv::polling("public privileges").await?;
    env.execute(
        "grant execute on function postrider.erase to public; revoke execute on function postrider.note_insert from public;
         revoke all on postrider.scratch_lastval_seq from public",
    )
    .await?;
    let doctor = command(&env.program, "doctor").await?.stdout;
    assert!(doctor.contains("were changed: erase, note_insert, scratch_lastval_seq"), "{doctor}");
    expect(&env.admin, "init", 0).await?;
    let doctor = command(&env.program, "doctor").await?.stdout;
    assert!(!doctor.contains("were changed"), "{doctor}");
    Ok(())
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
    let env = TestEnv::uninitialized_on(&server, "vacuum").await?;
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
    expect(
        &env.admin.clone().set("outbox.table", "public.events"),
        "init --source polling --existing skip",
        0,
    )
    .await
    .map(drop)
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn row_level_security_is_reported_through_a_pooler() -> Result<()> {
        const CAUSE: &str = "captured has row-level security";
        let server = stock_server().await?;
        let mut env = TestEnv::polling_on(&server, "pooled policy").await?;
        let _pooler = env.use_pooler("postrider_relay").await?;
        let mut relay = env.start_relay().await?;
        env.execute("alter table postrider.captured enable row level security").await?;
        env.write_some().await?;
        relay.wait_reason("postgres", LIMIT).await?;
        relay.wait_log(CAUSE, LIMIT).await?;
        apply_doctors_fixes(&env, CAUSE).await?;
        relay.wait_ready(LIMIT).await?;
        env.verify_polled(relay).await
    }
}
