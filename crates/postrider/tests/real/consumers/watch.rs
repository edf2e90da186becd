//! The relay and `status` show each described consumer, whatever state the others are in.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testenv::consumer::{Queue, QueueKind};
use testenv::{Postgres, PostgresOptions, Source, Stop, eventually};
use tokio::net::TcpListener;

use super::configured;
use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

/// Every value that can come from a message, and a password, have this text.
const SECRET: &str = "s3cret";
const NAMES: [&str; 8] = ["hanging", "refused", "locked", "idle", "failing", "flooded", "split", "plain"];

/// The consumer `failing` has two deferred messages, and `flooded` has 8,000 that take more pages than the sample.
fn inbox_rows() -> String {
    format!(
        "insert into postrider.inbox (consumer, message_id, status, completed_at, last_error) values
           ('failing', '{SECRET}', 'completed', now() - interval '1h', null), ('failing', 'b', 'failed', null, '{SECRET}');
         insert into postrider.inbox_deferred
           (consumer, queue, source, message_id, aggregate, rank, state, last_error, deferred_at, bytes, content_sha256, properties, body)
         select consumer, 'q', '', '{SECRET}' || n, '{SECRET}', n, case when n = 1 then 'stopped' else 'blocked' end, '{SECRET}',
           now() - interval '2h', 600, '', '', repeat('{SECRET}', 100)::bytea
         from (values ('failing', 2), ('flooded', 8000)) given (consumer, messages), generate_series(1, messages) n;
         insert into postrider.inbox_limit (consumer, messages) values ('flooded', 10000);
         update postrider.consumer set holds_back = 'lacks 3 old events' where name = 'split'"
    )
}

fn sections(env: &TestEnv, hanging: &str, refused: &str) -> String {
    let more = [
        hanging,
        refused,
        &format!("inbox = '{}_locked'", env.scope.admin_url()),
        "",
        "",
        "",
        "partitions = 2",
        "inbox = false",
    ];
    NAMES.iter().zip(more).fold(String::new(), |mut text, (name, more)| {
        let queue = env.scope.named(name);
        let _ = writeln!(text, "[[consumer]]\nname = '{name}'\nqueue = '{queue}'\nbind = '{name}.*'\n{more}");
        text
    })
}

fn check(reading: &Value) -> Result<()> {
    let exact = |messages: u64| json!({"messages": messages, "precision": "exact"});
    let value = |name: &str, path: &str| {
        let list = reading["list"].as_array().context("find the consumers")?;
        let consumer = list.iter().find(|consumer| consumer["name"] == name).context("find the consumer")?;
        consumer.pointer(path).with_context(|| format!("find {path} in {consumer}"))
    };
    for (name, path, expected) in [
        ("hanging", "/inbox/state", json!("unreadable")),
        ("hanging", "/queue/messages", json!(0)),
        ("refused", "/inbox/state", json!("unreadable")),
        ("refused", "/next", json!("postrider doctor")),
        ("locked", "/inbox/state", json!("unreadable")),
        ("idle", "/inbox/deferred", exact(0)),
        ("idle", "/inbox/last_handled_s", Value::Null),
        ("idle", "/problems", json!([])),
        ("idle", "/holds_pruning", json!(false)),
        ("idle", "/queue/messages", json!(1)),
        ("failing", "/inbox/deferred", exact(2)),
        ("failing", "/inbox/stopped", exact(1)),
        ("failing", "/inbox/failed", exact(1)),
        ("failing", "/next", json!("postrider inbox list --consumer failing")),
        ("flooded", "/inbox/deferred/precision", json!("estimated")),
        ("flooded", "/inbox/stopped", exact(1)),
        ("split", "/queue/messages", json!(2)),
        ("split", "/holds_pruning", json!(true)),
        ("split", "/next", json!("postrider verify --consumer split")),
        ("plain", "/inbox/state", json!("none")),
        ("plain", "/queue/state", json!("missing")),
    ] {
        ensure!(*value(name, path)? == expected, "{name}{path} is not {expected}: {reading:#}");
    }
    for (name, path, range) in [
        ("failing", "/inbox/last_handled_s", 3600..3900),
        ("failing", "/inbox/oldest_s", 7200..7500),
        ("flooded", "/inbox/deferred/messages", 7000..9000),
    ] {
        let number = value(name, path)?.as_u64();
        ensure!(number.is_some_and(|number| range.contains(&number)), "{name}{path} is {number:?}");
    }
    Ok(())
}

#[tokio::test]
async fn consumers_in_every_state_are_shown_and_affect_nothing_else() -> Result<()> {
    let mut server =
        Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(Source::Wal) }).await?;
    let env = TestEnv::on_server(&server, "watch").await?;
    let database = env.text("select current_database()::text").await?;
    env.execute(&format!("create database {database}_locked")).await?;
    // The shared broker lacks the plugin for partitions, so their queues are declared below.
    let (admin, _file) = configured(&env.admin, &sections(&env, "", "").replace("partitions = 2", ""))?;
    expect(&admin, "consumers apply", 0).await?;
    env.execute(&inbox_rows()).await?;
    let queue = |name: &str| Queue::existing(&env.scope.amqp_url(), &env.scope.named(name));
    queue("plain").delete().await?;
    for name in ["split.0", "split.1"] {
        let partition =
            Queue::declare(&env.scope.amqp_url(), &env.scope.named(name), QueueKind::Classic, &[]).await?;
        partition.bind(env.name(), "split.*").await?;
    }

    let mut relay = env.start_relay().await?;
    for name in ["idle", "split"] {
        env.wait_message(
            &env.text(&format!("select postrider.emit('{name}', '1', 'placed', '{{}}')::text")).await?,
        )
        .await?;
    }
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;

    let url = format!("{}_locked", env.scope.admin_url());
    let (blocker, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await?;
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(connection);
    blocker.batch_execute("begin; lock table postrider.inbox").await?;
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let hanging = format!("inbox = 'postgres://nobody:{SECRET}@{}/inbox'", silent.local_addr()?);
    let refused = format!("inbox = '{}'", env.scope.postgres_url("nobody", SECRET));
    let (program, _file) = configured(&env.program, &sections(&env, &hanging, &refused))?;

    // This command finds no relay, and reads the consumers itself.
    let alone = program.clone().set("http.listen", "");
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    env.wait_message(&env.write_event().await?).await?;
    let (json, text) = tokio::try_join!(expect(&alone, "status --json", 0), expect(&alone, "status", 0))?;
    check(&serde_json::from_str::<Value>(&json.0)?["consumers"])?;
    ensure!(
        text.0.contains("failing\treadable\t1 h 0 min ago\t2\t1\t2 h 0 min\t0\tnot held\n"),
        "{}",
        text.0
    );

    let reading = async || Ok(Some(relay.status().await?["consumers"].take()).filter(|it| !it.is_null()));
    let reading = eventually("the relay to read the consumers", LIMIT, reading).await?;
    check(&reading)?;
    let asking = program.clone().set("http.listen", relay.http_address().await?);
    assert_eq!(
        serde_json::from_str::<Value>(&expect(&asking, "status --json", 0).await?.0)?["consumers"],
        reading
    );
    let page = relay.get("/").await?.body;
    ensure!(
        page.contains("7 consumers need attention") && page.contains("more than half of its room"),
        "{page}"
    );
    ensure!(![page, json.0, text.0, relay.log_text()].concat().contains(SECRET));
    for (name, consumer, value) in [
        ("postrider_consumer_inbox_readable", "locked", 0.0),
        ("postrider_consumer_holds_pruning", "split", 1.0),
        ("postrider_inbox_deferred_stopped_messages", "failing", 1.0),
        ("postrider_inbox_deferred_limit_messages", "flooded", 10_000.0),
    ] {
        relay.wait_metric(name, &[("consumer", consumer)], value).await?;
    }
    ensure!(
        relay.metrics().await?.sum("postrider_inbox_deferred_messages", &[("consumer", "locked")]).is_err()
    );
    relay.wait_ready(LIMIT).await?;

    // Another relay may be active after the session has ended.
    server.stop(Stop::Immediate).await?;
    relay.wait_reason("postgres", LIMIT).await?;
    let metrics = relay.get("/metrics").await?.body;
    ensure!(!metrics.contains("consumer=") && relay.status().await?["consumers"].is_null(), "{metrics}");
    for name in NAMES.into_iter().chain(["split.0", "split.1"]) {
        queue(name).delete().await?;
        queue(&format!("{name}.parked")).delete().await?;
    }
    Ok(())
}
