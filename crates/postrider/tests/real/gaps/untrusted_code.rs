//! No command runs a function of the outbox's owner with the privileges of the installer or the relay.

use anyhow::{Context as _, Result, ensure};

use super::{COLUMNS, PRUNE};
use crate::support::{TestEnv, command, expect};

/// The application owns the outbox. Its function advances a sequence whenever it runs as another role.
async fn application(test: &str) -> Result<(TestEnv, String)> {
    let mut env = TestEnv::uninitialized(testenv::Scope::shared(test).await?).await?;
    let app = env.scope.named("app");
    env.execute(&format!(
        "create role {app}; grant create on schema public to {app}; set role {app};
         create table o {COLUMNS} partition by list (aggregate_type);
         alter table o add published_at timestamptz;
         create table first partition of o for values in ('order');
         create sequence calls; grant all on o, calls to public;
         create function f(integer) returns integer language plpgsql immutable as $$
         begin
             if current_user <> '{app}' then perform nextval('public.calls'); end if;
             return $1;
         end $$;
         reset role"
    ))
    .await?;
    env.set("outbox.table", "public.o");
    expect(&env.admin, "init", 0).await?;
    env.grant().await?;
    Ok((env, app))
}

async fn expect_not_run(env: &TestEnv, after: &str) -> Result<()> {
    ensure!(env.text("select is_called::text from calls").await? == "false", "{after} ran the function");
    Ok(())
}

async fn expect_refusal(env: &TestEnv, args: &str) -> Result<String> {
    let (_, error) = expect(&env.admin, args, 1).await?;
    ensure!(error.contains("would run code of another role"), "{args}: {error}");
    expect_not_run(env, args).await?;
    Ok(error)
}

#[tokio::test]
async fn a_partition_with_an_index_on_the_owners_function_is_not_read() -> Result<()> {
    let (mut env, app) = application("owner index").await?;
    env.set("recover.auto", "false");
    let create = "create table n (like o including all); create index on n ((length(event_type) + f(1)))";
    let attach = "alter table o attach partition n for values in ('new')";
    for statement in [create, attach, "insert into o (aggregate_type) values ('new')"] {
        env.execute(&format!("set role {app}; {statement}; reset role")).await?;
    }
    let mut relay = env.start_relay().await?;
    env.wait_messages(&env.ids_in("o").await?).await?;
    relay.expect_drain().await?;
    expect_not_run(&env, "the relay").await?;
    assert_eq!(env.gap_causes().await?, "partition_attached", "the partition was not examined");
    for program in [&env.admin, &env.program] {
        ensure!(command(program, "doctor").await?.stdout.contains("PR-112"), "doctor reports the index");
    }
    expect(&env.admin, "init", 0).await?;
    for args in [PRUNE, "prune --older-than 0s --dry-run", "preview", "replay --since 2000-01-01"] {
        expect_refusal(&env, args).await?;
    }
    let error = expect_refusal(&env, "recover").await?;

    env.execute(error.split_once("cure: ").context("find the fix")?.1).await?;
    env.expect_repairable_gap("partition_attached", "n").await
}

#[tokio::test]
async fn rows_are_not_marked_or_pruned_through_the_owners_trigger() -> Result<()> {
    let (mut env, app) = application("owner trigger").await?;
    env.execute(&format!(
        "set role {app}; alter table first replica identity full;
         create function t() returns trigger language plpgsql as $$ begin perform public.f(1); return null; end $$;
         create trigger t after update or delete on o for each row execute function t(); reset role"
    ))
    .await?;
    env.set("outbox.published_at", "published_at");
    let id = env.write_event_into("o").await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&id).await?;
    testenv::eventually("the relay to refuse the update", testenv::LIMIT, async || {
        Ok((relay.count_lines("would run code of another role") > 0).then_some(()))
    })
    .await?;
    expect_refusal(&env, PRUNE).await?;
    expect(&env.admin, "preview", 0).await?;
    relay.expect_drain().await?;
    expect_not_run(&env, "the relay").await
}

#[tokio::test]
async fn doctor_reports_a_role_that_can_replace_the_functions() -> Result<()> {
    let (env, app) = application("owner schema").await?;
    for cause in [
        format!("alter schema postrider owner to {app}"),
        "grant create on schema postrider to public".into(),
    ] {
        env.execute(&cause).await?;
        let report = command(&env.program, "doctor").await?.stdout;
        let (_, finding) = report.split_once("PR-112").context(cause)?;
        env.execute(finding.lines().find_map(|line| line.strip_prefix("  cure: ")).context("find the fix")?)
            .await?;
        ensure!(!command(&env.program, "doctor").await?.stdout.contains("PR-112"), "the fix works");
    }
    Ok(())
}
