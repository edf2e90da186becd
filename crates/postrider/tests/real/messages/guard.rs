//! A transaction cannot change an event that it has inserted or a pending timer, and can do everything else.

use anyhow::{Context as _, Result, ensure};
use testenv::{Scope, Source};

use crate::consumers::configured;
use crate::support::{TestEnv, expect};

const COLUMNS: &str = "id int, aggregate_type text default 'order', aggregate_id text default '1',
    event_type text default 'placed', payload json default '{}', note text, sent_at timestamptz";

async fn expect_refusal(env: &TestEnv, statements: &str, column: &str) -> Result<()> {
    let error = env.execute(statements).await.err().with_context(|| format!("refuse {statements}"))?;
    env.execute("rollback").await?;
    let expected = format!("cannot change the column {column} of a");
    ensure!(format!("{error:?}").contains(&expected), "{error:?}");
    Ok(())
}

#[tokio::test]
async fn no_message_differs_from_the_committed_row() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let env = TestEnv::uninitialized(Scope::shared("guard").await?).await?;
        expect(&env.admin, &format!("init --source {source}"), 0).await?;
        env.grant().await?;
        env.execute("grant update on postrider.outbox to WRITER_ROLE").await?;
        let emit = "begin; set local role WRITER_ROLE; savepoint a;
            select postrider.emit('order', '1', 'placed', '{}'); release a; savepoint b";
        for (change, column) in [
            ("update postrider.outbox set payload = '1'", "payload"),
            (
                "update postrider.outbox set insert_order = 1; update postrider.outbox set due_at = 'tomorrow'",
                "due_at",
            ),
            (
                "insert into postrider.outbox table postrider.outbox on conflict (id) do update set event_type = 'paid'",
                "event_type",
            ),
        ] {
            expect_refusal(&env, &format!("{emit}; {change}"), column).await?;
        }
        let mut relay = env.start_relay().await?;
        env.execute(&format!(
            "{emit}; update postrider.outbox set insert_order = 1, payload = payload; commit"
        ))
        .await?;
        assert_eq!(env.next_message().await?.body, b"{}");
        relay.expect_drain().await?;
        env.expect_empty_queue().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_pending_timer_changes_only_through_a_correction() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let env = TestEnv::uninitialized(Scope::shared("guard timer").await?).await?;
        expect(&env.admin, &format!("init --source {source}"), 0).await?;
        env.grant().await?;
        env.execute("select postrider.schedule('order', '1', 'placed', '1', now() + interval '1 day')")
            .await?;
        // The relay has not read the row yet.
        expect_refusal(&env, "update postrider.outbox set due_at = due_at + '1 day'", "due_at").await?;
        let mut relay = env.start_relay().await?;
        env.wait_rows("the stored timer", |rows| rows.len() == 1).await?;
        let change = "update postrider.outbox set payload = '2'";
        let error = format!("{:?}", env.execute(change).await);
        ensure!(error.contains("not due yet") && error.contains("postrider.schedule"), "{error}");
        env.execute(&format!("begin; set local postrider.correct_timers = on; {change}; commit")).await?;
        expect_refusal(&env, "update postrider.outbox set due_at = null", "due_at").await?;
        expect(&env.admin, "scheduled remap --all", 0).await?;
        expect(&env.admin, "scheduled send --all", 0).await?;
        assert_eq!(env.next_message().await?.body, b"2");
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn every_form_of_a_due_time_is_guarded_until_it_has_passed() -> Result<()> {
    let table = format!(
        "create domain counter as integer not null default 0;
         create table events ({COLUMNS}, occurred_at timestamptz default now() - interval '2 hours',
           at timestamp, delay interval, extra text, attempts counter)"
    );
    let env =
        TestEnv::with_tables("guard due", &table, &[("outbox.table", "events"), ("outbox.due", "none")])
            .await?;
    env.execute("set timezone = 'Pacific/Kiritimati'; set intervalstyle = iso_8601").await?;
    for (due, column, pending, other) in [
        ("at", "at", "now() at time zone 'UTC' + '1 hour'", "now() at time zone 'UTC' - interval '1 hour'"),
        ("delay", "delay", "'3 hours'", "'1 hour'"),
        ("extra", "extra", "'1.00:00:00'", "'2999-13-01'"),
        ("extra->>send", "extra", r#"'{"send": "2999-01-01T00:00:00Z"}'"#, "'not JSON'"),
    ] {
        expect(&env.admin.clone().set("outbox.due", due), "init", 0).await?;
        env.execute(&format!(
            "delete from events; insert into events (id, {column}) values (1, {pending}), (2, {other}), (3, null)"
        ))
        .await?;
        expect_refusal(&env, "update events set payload = '1' where id = 1", "payload").await?;
        expect_refusal(&env, &format!("update events set {column} = null where id = 1"), column).await?;
        env.execute("update events set attempts = attempts + 1").await?;
        env.execute("update events set note = 'unused'; update events set payload = '1' where id > 1")
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_poller_renews_its_leases_until_the_relay_takes_over() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let mut env = TestEnv::uninitialized(Scope::shared("guard poller").await?).await?;
        env.execute(&format!(
            "create table events ({COLUMNS}, due timestamptz, primary key (id)); grant select, update on events to public"
        ))
        .await?;
        for (key, value) in [("table", "events"), ("published_at", "sent_at"), ("due", "due")] {
            env.set(&format!("outbox.{key}"), value);
        }
        expect(&env.admin, &format!("init --source {source} --roles"), 0).await?;
        env.grant().await?;
        env.execute("insert into events (id, due) values (1, now())").await?;
        // This role has no privilege on the schema `postrider`.
        let lease =
            "set local role pg_monitor; update events set due = clock_timestamp() + interval '1 hour'";
        env.execute(lease).await?;
        env.execute(lease).await?;

        expect(&env.admin, &format!("init --source {source} --existing publish"), 0).await?;
        expect_refusal(&env, lease, "due").await?;
        // The guard does not apply to the mark of a timer that was sent early, even if a trigger then changes the row.
        env.execute(
            "create function touch() returns trigger language plpgsql as $$ begin new.event_type := 'sent'; return new; end $$;
             create trigger touch before update of sent_at on events for each row execute function touch()",
        )
        .await?;
        let mut relay = env.start_relay().await?;
        expect(&env.admin, "scheduled send --all", 0).await?;
        testenv::eventually("the mark", testenv::LIMIT, async || {
            Ok((env.text("select count(sent_at)::text from events").await? == "1").then_some(()))
        })
        .await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn migrations_marks_and_corrections_pass_the_guard() -> Result<()> {
    let table = format!(
        "create table events ({COLUMNS}, primary key (id)) partition by range (id);
         create table low partition of events for values from (0) to (10); grant select, update on events to public"
    );
    let mut env = TestEnv::uninitialized(Scope::shared("guard passes").await?).await?;
    env.set("outbox.table", "events");
    env.set("outbox.published_at", "sent_at");
    env.execute(&table).await?;
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    env.execute("create table high partition of events default").await?;
    let mut relay = env.start_relay().await?;
    expect_refusal(&env, "insert into high values (11); update events set payload = '1'", "payload").await?;
    expect_refusal(&env, "insert into events values (1); update events set id = 11", "id").await?;
    for allowed in [
        "insert into events values (1), (2); update events set note = 'unused', sent_at = null",
        "insert into events values (3); update events set sent_at = now() where id = 3",
        "insert into events values (4); update events set payload = '1' where id = 3",
        "update events set payload = '2' where id = 3; update events set payload = '3' where id = 3",
        "begin; savepoint a; insert into events values (5); rollback to a;
         update events set payload = '4' where id = 3; update events set payload = '5' where id = 3; commit",
        "alter table events alter payload type text; update events set payload = '6' where id = 3",
    ] {
        env.execute(allowed).await?;
    }
    env.execute("insert into events values (6)").await?;
    let is_marked = "select (sent_at is not null)::text from events where id = 6";
    testenv::eventually("the mark", testenv::LIMIT, async || {
        Ok((env.text(is_marked).await? == "true").then_some(()))
    })
    .await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn init_keeps_the_guard_in_step_with_the_configuration() -> Result<()> {
    let table = format!("create table events ({COLUMNS})");
    let mut env = TestEnv::with_tables("guard follows", &table, &[("outbox.table", "events")]).await?;
    let change = "insert into events values (1); update events set note = random()";
    env.execute(change).await?;
    env.set("outbox.correlation_id", "note");
    expect(&env.admin, "init", 0).await?;
    expect_refusal(&env, change, "note").await?;

    env.execute(&format!("alter table events disable trigger postrider_guard_{}", env.name())).await?;
    expect(&env.admin, "init", 0).await?;
    env.execute(change).await?;
    let (report, _) = expect(&env.admin, "doctor", 0).await?;
    ensure!(report.contains("PR-132") && report.contains("enable trigger"), "{report}");
    Ok(())
}

#[tokio::test]
async fn doctor_reports_a_guard_that_misses_a_column_or_a_row() -> Result<()> {
    let table = format!("create table events ({COLUMNS})");
    let mut env = TestEnv::with_tables("guard outdated", &table, &[("outbox.table", "events")]).await?;
    let is_reported = async |env: &TestEnv| {
        let (report, _) = expect(&env.admin, "doctor", 0).await?;
        anyhow::Ok(report.contains("PR-132") && report.contains("other columns or filters"))
    };
    env.execute("alter table events rename payload to body").await?;
    env.set("outbox.payload", "body");
    assert!(is_reported(&env).await?);
    expect(&env.admin, "init", 0).await?;
    assert!(!is_reported(&env).await?);
    expect_refusal(&env, "insert into events values (1); update events set body = '1'", "body").await?;

    let (filtered, _file) = configured(&env.admin, "outbox.only = [\"event_type=paid\"]")?;
    expect(&filtered, "init", 0).await?;
    assert!(is_reported(&env).await?);
    Ok(())
}

#[tokio::test]
async fn an_init_that_does_not_own_the_table_prints_the_guard() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("guard owner").await?).await?;
    let name = env.name().to_owned();
    env.execute(&format!(
        "create role {name} login replication password 'relay-secret'; grant create on database {name} to {name};
         create table events ({COLUMNS}); alter table events owner to {name}"
    ))
    .await?;
    env.set("outbox.table", "events");
    let installer = env.admin.clone().set("postgres.url", env.scope.postgres_url(&name, "relay-secret"));
    expect(&installer, "init --source wal", 0).await?;
    env.execute(&format!(
        "drop trigger postrider_guard_{name} on events; alter table events owner to postgres"
    ))
    .await?;

    let (_, notices) = expect(&installer, "init", 0).await?;
    let (report, _) = expect(&env.admin, "doctor", 0).await?;
    ensure!(report.contains("public.events has no guard"), "{report}");
    let start = notices.find("create or replace trigger").with_context(|| notices.clone())?;
    env.execute(&notices[start..=notices.rfind(';').context("the last statement")?]).await?;
    expect_refusal(&env, "insert into events values (1); update events set payload = '1'", "payload").await?;

    for command in ["slot drop --yes", &format!("slot forget {name} --yes")] {
        expect(&env.admin, command, 0).await?;
    }
    assert_eq!(
        env.text("select count(*)::text from pg_trigger where tgrelid = 'events'::regclass").await?,
        "0"
    );
    Ok(())
}

#[tokio::test]
async fn a_row_that_the_filter_leaves_out_can_change() -> Result<()> {
    let table = format!(
        "create table events ({COLUMNS}, live boolean, kind integer, region char(4), done timestamptz)"
    );
    let env = TestEnv::with_tables("guard filter", &table, &[("outbox.table", "events")]).await?;
    for (column, filter, event, other) in [
        ("live", "t", "true", "false"),
        ("live", "'Yes'", "true", "null"),
        ("kind", "'01'", "1", "2"),
        ("region", " 'eu'", "'eu'", "'us'"),
        ("region", "NULL", "null", "''"),
        ("done", "", "null", "now()"),
    ] {
        let (filtered, _file) = configured(&env.admin, &format!("outbox.only = [\"{column}={filter}\"]"))?;
        expect(&filtered, "init", 0).await?;
        let insert =
            |value| format!("begin; insert into events (id, {column}) values (1, {value}); update events");
        expect_refusal(&env, &format!("{} set payload = '1'", insert(event)), "payload").await?;
        expect_refusal(&env, &format!("{} set {column} = {event}", insert(other)), column).await?;
        env.execute(&format!("{} set payload = '1'; rollback", insert(other))).await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_upgrade_continues_without_the_guard_of_a_busy_table() -> Result<()> {
    let table = format!("create table events ({COLUMNS})");
    let env = TestEnv::with_tables("guard busy", &table, &[("outbox.table", "events")]).await?;
    env.execute(&format!("drop trigger postrider_guard_{} on events", env.name())).await?;
    env.execute("begin; insert into events values (1)").await?;
    let (_, notices) = expect(&env.admin, "init", 0).await?;
    ensure!(notices.contains("because the table is busy"), "{notices}");
    env.execute("commit").await?;
    expect(&env.admin, "init", 0).await?;
    expect_refusal(&env, "insert into events values (2); update events set payload = '1'", "payload").await
}

#[tokio::test]
async fn a_polling_relay_takes_its_guard_along_when_it_is_removed() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("guard removed").await?).await?;
    env.execute(&format!("create table events ({COLUMNS})")).await?;
    env.set("outbox.table", "events");
    let change = "insert into events values (1); update events set payload = '1'";
    for source in ["polling", "wal", "polling"] {
        expect(&env.admin, &format!("init --source {source}"), 0).await?;
        expect_refusal(&env, change, "payload").await?;
    }
    let name = env.name();
    env.execute(&format!(
        "drop trigger postrider_capture_{name} on events; select postrider.stop_polling('{name}')"
    ))
    .await?;
    assert_eq!(
        env.text("select count(*)::text from pg_trigger where tgrelid = 'events'::regclass").await?,
        "0"
    );
    env.execute(change).await
}
