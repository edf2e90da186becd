//! `doctor` reports each enabled feature that the relay's role cannot run, and the feature works after the fix.

use anyhow::{Context as _, Result, ensure};
use testenv::{Scope, Source, eventually};

use super::fixture::{Doctor, PASSWORD, fixes};
use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

/// An outbox of the application with row-level security, whose aggregate id is in JSON, in a locked-down database.
const TABLES: &str = "
    create schema shop;
    create table shop.events (id uuid primary key default gen_random_uuid(), aggregate_type text, aggregate_id text,
      event_type text, payload json, occurred_at timestamptz default now(), sent_at timestamptz);
    alter table shop.events enable row level security;
    create schema attic;
    create table attic.events (like shop.events)";

/// Sets up a relay whose login lacks the privileges for the optional features.
async fn set_up(source: Source) -> Result<Doctor> {
    let mut env = TestEnv::uninitialized(Scope::shared("doctor features").await?).await?;
    // Each test turns on the one feature whose privileges it examines.
    env.set("recover.auto", "false");
    env.execute(TABLES).await?;
    env.set("outbox.table", "shop.events");
    env.set("outbox.aggregate_id", "payload->>note");
    let flag = if source == Source::Wal { "wal" } else { "polling" };
    expect(&env.admin, &format!("init --source {flag}"), 0).await?;
    env.grant().await?;
    let (database, role) = (env.name(), env.scope.named("role"));
    env.execute(&format!(
        "create role {role} login replication password '{PASSWORD}' in role RELAY_ROLE;
         revoke temporary on database {database} from public"
    ))
    .await?;
    env.program = env.program.clone().set("postgres.url", env.scope.postgres_url(&role, PASSWORD));
    Ok(Doctor::new(env))
}

/// Applies the fixes of the findings about features, which must resolve them at once. Returns their descriptions.
async fn fix_features(doctor: &mut Doctor) -> Result<String> {
    let mut descriptions = String::new();
    for finding in doctor.findings().await?.iter().filter(|finding| finding["number"] == "PR-057") {
        ensure!(finding["level"] == "error", "{finding}");
        descriptions += finding["what"].as_str().context("a description")?;
        for fix in fixes(finding) {
            doctor.step(&fix).await?;
        }
    }
    let left = doctor.findings().await?;
    ensure!(left.iter().all(|finding| finding["number"] != "PR-057"), "{left:#?}");
    Ok(descriptions)
}

async fn wait_for_row(env: &TestEnv, relay: &RelayProcess, rows: &str) -> Result<()> {
    let query = format!("select exists (select from {rows})::text");
    let found = eventually(rows, LIMIT, async || Ok((env.text(&query).await? == "true").then_some(())));
    found.await.with_context(|| relay.log_text())
}

#[tokio::test]
async fn automatic_recovery_works_after_the_printed_fix() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let mut doctor = set_up(source).await?;
        assert_eq!(fix_features(&mut doctor).await?, "", "no feature is enabled");
        doctor.configure("recover.auto", "true");
        let (copies, hide, show) = match source {
            Source::Wal => (
                "existing",
                "alter publication {n} drop table shop.events",
                "alter publication {n} add table shop.events",
            ),
            Source::Polling => ("captured", "alter table shop.events disable trigger user", "postrider init"),
        };
        doctor.step(&format!("revoke insert on postrider.{copies} from RELAY_ROLE")).await?;
        let found = fix_features(&mut doctor).await?;
        for part in ["recover.auto cannot work", "schema shop", "row-level security on shop.events", copies] {
            assert!(found.contains(part), "{part} in {found}");
        }

        doctor.step(hide).await?;
        let missed = doctor.env.write_event_into("shop.events").await?;
        doctor.step(show).await?;
        let mut relay = RelayProcess::start(&doctor.program)?;
        doctor.env.wait_message(&missed).await.with_context(|| relay.log_text())?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn marking_and_pruning_work_after_the_printed_fixes() -> Result<()> {
    let mut doctor = set_up(Source::Wal).await?;
    doctor.configure("outbox.published_at", "sent_at");
    let found = fix_features(&mut doctor).await?;
    assert!(
        found.contains("outbox.published_at cannot work") && found.contains("update (sent_at)"),
        "{found}"
    );
    let mut relay = RelayProcess::start(&doctor.program)?;
    doctor.env.write_event_into("shop.events").await?;
    wait_for_row(&doctor.env, &relay, "shop.events where sent_at is not null").await?;
    relay.expect_drain().await?;

    // The command names the fix for this table, and none for Postrider's own.
    doctor.step("alter role {n}_role nobypassrls").await?;
    let (_, error) = expect(&doctor.program, "prune --older-than 1s --yes", 1).await?;
    let printed: Vec<_> = error.lines().filter_map(|line| line.strip_prefix("  cure: ")).collect();
    assert_eq!(printed, [format!("alter role {}_role bypassrls", doctor.env.name())], "{error}");

    for (key, value) in
        [("prune.older_than", "1s"), ("prune.every_s", "1"), ("prune.archive_table", "attic.events")]
    {
        doctor.configure(key, value);
    }
    let found = fix_features(&mut doctor).await?;
    assert!(found.contains("prune.older_than cannot work") && found.contains("attic.events"), "{found}");
    let mut relay = RelayProcess::start(&doctor.program)?;
    wait_for_row(&doctor.env, &relay, "attic.events").await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn the_canary_works_after_the_printed_fixes() -> Result<()> {
    let mut doctor = set_up(Source::Wal).await?;
    let (user, scope) = (doctor.env.scope.named("user"), doctor.env.scope.clone());
    let exchange = format!("^{}$", scope.name());
    scope.ctl().add_user(&user, "br0ker-secret").await?;
    scope.ctl().set_permissions("/", &user, [&exchange, &exchange, "^$"]).await?;
    doctor.configure("rabbitmq.url", &scope.amqp_url_for(&user, "br0ker-secret"));
    doctor.configure("canary.every_s", "1");
    doctor
        .step(
            "do $$ begin execute (select 'revoke execute on function ' || string_agg(oid::regprocedure::text, ', ') \
             || ' from public' from pg_proc where proname = 'pg_logical_emit_message'); end $$",
        )
        .await?;
    let found = fix_features(&mut doctor).await?;
    for part in
        ["pg_logical_emit_message", "configure on postrider.canary", "read on", "write on amq.default"]
    {
        assert!(found.contains(part), "{part} in {found}");
    }
    let mut relay = RelayProcess::start(&doctor.program)?;
    let arrived = eventually("a test event", LIMIT, async || {
        Ok(relay.metric("postrider_canary_seconds_count").await.ok().filter(|count| *count > 0.0))
    });
    arrived.await.with_context(|| relay.log_text())?;
    relay.expect_drain().await
}
