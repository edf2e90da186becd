//! Polling on a stock server, with ordinary roles and through a transaction pooler.

use anyhow::Result;
use testenv::Sql;
use testenv::writer::create_shop;

use super::fixture::{event, load, stock_server};
use crate::support::{LIMIT, RelayProcess, TestEnv, command, expect};

#[tokio::test]
async fn a_stock_server_suggests_polling_and_needs_only_the_documented_roles() -> Result<()> {
    let server = stock_server().await?;
    let env = TestEnv::uninitialized_on(&server, "stock").await?;
    // From version 19 on, a stock server can also stream.
    let can_stream = env.postgres_version().await? >= 19;
    for args in ["init", "doctor"].into_iter().filter(|_| !can_stream) {
        let (stdout, stderr) = expect(&env.admin, args, 1).await?;
        assert!(format!("{stdout}{stderr}").contains("--source polling"), "{args}: {stdout}{stderr}");
    }
    expect(&env.admin, "init --source polling", 0).await?;
    let (again, _) = expect(&env.admin, "init", 0).await?;
    assert!(!again.contains("created"), "{again}");
    env.grant().await?;
    env.execute(
        "revoke all on postrider.outbox from postrider_relay;
         create role app login password 'relay-secret' in role postrider_writer",
    )
    .await?;
    assert_eq!(
        env.text("select rolreplication::text from pg_roles where rolname = 'postrider_relay'").await?,
        "false"
    );
    let app = Sql::connect(&env.scope.postgres_url("app", "relay-secret")).await?;
    let insert = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('order', '1', 'placed')";
    app.batch_execute(insert).await?;
    let (status, _) = expect(&env.program, "status --json", 0).await?;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    assert!(status["source"] == "polling" && status["polling"]["pending_events"] == 1, "{status}");
    let mut relay = env.start_relay().await?;
    assert_eq!(env.next_message().await?.routing_key, "order.placed");
    // Only an automatic recovery reads the outbox.
    expect(&env.program.clone().set("recover.auto", "false"), "doctor", 0).await?;
    if !can_stream {
        let (_, error) = expect(&env.admin, "init --source wal", 1).await?;
        assert!(
            error.contains("wal_level") && error.contains("cure: postrider init --source wal"),
            "{error}"
        );
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn features_that_need_the_wal_are_refused() -> Result<()> {
    let env = TestEnv::polling("needs wal").await?;
    for (key, value) in [("outbox.message_prefix", "events"), ("canary.every_s", "1")] {
        let output = command(&env.program.clone().set(key, value), "run").await?;
        assert!(
            output.code == Some(1) && output.stderr.contains(key) && output.stderr.contains("poll"),
            "{output}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn errors_suggest_fixes_that_apply_to_polling() -> Result<()> {
    let server = stock_server().await?;
    let mut env = TestEnv::uninitialized_on(&server, "fixes").await?;
    env.execute(&format!(
        "create role app login password 'relay-secret'; alter database {} owner to app;
         create table public.events (id uuid, aggregate_type text, aggregate_id text, event_type text, payload json)",
        env.name()
    ))
    .await?;
    env.set("outbox.table", "public.events");
    let app = env.admin.clone().set("postgres.url", env.scope.postgres_url("app", "relay-secret"));
    let backfill = "init --source polling --existing publish";
    for args in ["init --source polling", backfill] {
        let (_, error) = expect(&app, args, 1).await?;
        assert!(error.contains(&format!("cure: postrider {args}\n")), "{error}");
    }

    env.execute(
        "alter table public.events owner to app, enable row level security, force row level security",
    )
    .await?;
    let (_, error) = expect(&app, backfill, 1).await?;
    assert!(error.contains("alter role app bypassrls"), "{error}");

    expect(&app, "init --source polling", 0).await?;
    let (_, error) = expect(&app, "slot drop --yes", 1).await?;
    assert!(error.contains("postrider.stop_polling"), "{error}");
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn the_database_owner_can_do_everything_through_a_pooler() -> Result<()> {
        let server = stock_server().await?;
        let mut env = TestEnv::uninitialized_on(&server, "pooled").await?;
        env.set("quarantine.auto_retry", "false");
        env.execute(&format!(
            "create role owner login password 'relay-secret'; alter database {} owner to owner",
            env.name()
        ))
        .await?;
        let pooler = env.use_pooler("owner").await?;
        // With several idle server connections, consecutive transactions run on different ones.
        let mut clients = Vec::new();
        for _ in 0..4 {
            let client =
                Sql::connect(&format!("postgres://owner@127.0.0.1:{}/{}", pooler.port(), env.name())).await?;
            client.batch_execute("begin").await?;
            clients.push(client);
        }
        for client in &clients {
            client.batch_execute("commit").await?;
        }
        env.set("retry.attempts", "1");
        expect(&env.admin, "init --source polling", 0).await?;
        create_shop(&env.sql).await?;

        let mut first = env.start_relay().await?;
        let mut relay = RelayProcess::start(&env.program)?;
        relay.wait_reason("standby", LIMIT).await?;
        let mut writer = env.write(&load());
        let late = env.scope.named("late");
        env.execute(&event("a", 1, &format!("'{late}'"))).await?;
        env.execute(&event("a", 2, "null")).await?;
        env.wait_states(&[("a", "parked"); 2]).await?;
        first.expect_drain().await?;
        relay.wait_ready(LIMIT).await?;
        writer.stop().await?;
        for (args, expected) in
            [("status", "polling"), ("doctor", "quarantine"), ("quarantine list", "single/a")]
        {
            let (printed, _) = expect(&env.admin, args, 0).await?;
            assert!(printed.contains(expected), "{args}: {printed}");
        }
        env.queue.bind(&late, "#").await?;
        env.retry("--all").await?;
        env.verify_polled(relay).await?;

        let mut relay = env.start_relay().await?;
        expect(&env.admin, "replay --aggregate single/a", 0).await?;
        assert_eq!(env.next_message().await?.text("aggregate_id"), Some("a"));
        env.prune_until("postrider.outbox", &[]).await?;
        relay.expect_drain().await?;

        env.execute("alter table postrider.outbox disable trigger user").await?;
        env.write_event().await?;
        expect(&env.admin, "init", 0).await?;
        env.expect_repairable_gap("trigger_changed", "postrider.outbox").await?;

        // Applications share these server connections, so nothing may be left behind on them.
        let state = "select name from pg_settings where source = 'session' and name !~ '^(application_name|client_encoding|transaction_)'
            union all select statement from pg_prepared_statements
            union all select 'advisory lock' from pg_locks where locktype = 'advisory'";
        for client in &clients {
            client.batch_execute("begin").await?;
            let left: Vec<String> =
                client.query_typed(state, &[]).await?.iter().map(|row| row.get(0)).collect();
            assert!(left.is_empty(), "{left:?}");
        }
        Ok(())
    }
}
