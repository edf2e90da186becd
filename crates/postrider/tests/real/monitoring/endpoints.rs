//! The HTTP endpoints and the log formats.

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

/// Every metric that the relay exports, sorted.
const METRICS: [&str; 40] = [
    "postrider_canary_age_seconds",
    "postrider_canary_seconds",
    "postrider_consumers_holding_pruning",
    "postrider_delivery_seconds",
    "postrider_events_held_total",
    "postrider_events_ignored_total",
    "postrider_events_published_total",
    "postrider_events_quarantined_total",
    "postrider_events_retried_total",
    "postrider_events_unrouted_total",
    "postrider_gaps",
    "postrider_headers_dropped_total",
    "postrider_in_flight_bytes",
    "postrider_in_flight_events",
    "postrider_info",
    "postrider_lag_seconds",
    "postrider_left_out_rows_total",
    "postrider_oldest_pending_seconds",
    "postrider_oldest_spilled_seconds",
    "postrider_oldest_unconfirmed_seconds",
    "postrider_pending_events",
    "postrider_pruning_stopped",
    "postrider_publish_seconds",
    "postrider_quarantine_events",
    "postrider_ready",
    "postrider_recoveries_total",
    "postrider_scheduled_events",
    "postrider_scheduled_late_seconds",
    "postrider_sessions_total",
    "postrider_slot_lag_bytes",
    "postrider_slot_retained_bytes",
    "postrider_slot_safe_bytes",
    "postrider_slot_wal_status",
    "postrider_spans_total",
    "postrider_spill_limit_bytes",
    "postrider_spilled_bytes",
    "postrider_spilled_events",
    "postrider_table_unread",
    "postrider_unmarked_rows",
    "postrider_unreported_events",
];

/// Returns the sorted metric names on a page, and checks that every series has the `slot` label.
fn metrics(page: &str, slot: &str) -> Vec<String> {
    let label = format!("slot={slot:?}");
    for line in page.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        assert!(line.contains(&label), "{line}");
    }
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let mut names: Vec<String> = types.map(str::to_owned).collect();
    names.sort();
    names
}

#[tokio::test]
async fn endpoints_respond_before_and_after_connecting() -> Result<()> {
    let env = TestEnv::new("pages").await?;
    // All series must exist before the relay has connected to either server.
    let unreachable = env
        .program
        .clone()
        .set("postgres.url", "postgres://a@127.0.0.1:1/b")
        .set("rabbitmq.url", "amqp://127.0.0.1:1");
    let mut relay = RelayProcess::start(&unreachable)?;
    let page = relay.get("/metrics").await?;
    assert_eq!(metrics(&page.body, env.name()), METRICS);
    assert_eq!(relay.get("/livez").await?.status, 200);
    assert_eq!(relay.get("/readyz").await?.status, 503);
    relay.expect_drain().await?;

    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.wait_metric("postrider_events_published_total", &[], 1.0).await?;
    let page = relay.get("/metrics").await?;
    assert_eq!(metrics(&page.body, env.name()), METRICS, "the set of metrics is constant");
    assert!(page.head.to_lowercase().contains("content-type: text/plain; version=0.0.4"), "{}", page.head);
    let figures = relay.metrics().await?;
    for (name, labels, value) in [
        ("postrider_ready", &[("reason", "ready")][..], 1.0),
        ("postrider_ready", &[], 1.0),
        ("postrider_in_flight_events", &[], 0.0),
        ("postrider_publish_seconds_count", &[], 1.0),
        ("postrider_delivery_seconds_count", &[], 1.0),
        ("postrider_oldest_unconfirmed_seconds", &[], 0.0),
        ("postrider_sessions_total", &[], 0.0),
    ] {
        let found = figures.sum(name, labels)?;
        assert!((found - value).abs() < 1e-9, "{name} is {found}, not {value}");
    }
    let ready = relay.get("/readyz").await?;
    assert_eq!((ready.status, ready.body.trim()), (200, r#"{"ready":true}"#));
    assert!(ready.head.to_lowercase().contains("content-type: application/json"), "{}", ready.head);
    // The position is reported within `postgres.report_every_ms`.
    relay.wait_metric("postrider_unreported_events", &[], 0.0).await?;
    let status = relay.status().await?;
    for key in [
        "version",
        "slot",
        "ready",
        "reason",
        "detail",
        "since_s",
        "uptime_s",
        "broker",
        "outstanding",
        "lsn",
        "slot_bytes",
        "events",
    ] {
        assert!(status.get(key).is_some(), "expected {key} in {status}");
    }
    assert_eq!((&status["slot"], &status["broker"]), (&env.name().into(), &"ready".into()));
    assert_eq!((&status["outstanding"]["events"], &status["events"]["published"]), (&0.into(), &1.into()));
    assert_eq!(relay.get("/else").await?.status, 404);
    relay.expect_drain().await
}

fn parse_json_lines(log: &[String]) -> Result<Vec<Value>> {
    let read = |line: &String| serde_json::from_str(line).with_context(|| format!("read the line {line}"));
    log.iter().map(read).collect()
}

#[tokio::test]
async fn json_log_has_one_object_per_line() -> Result<()> {
    let env = TestEnv::new("json log").await?;
    let program = env.program.clone().set("log.format", "json");
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             values ('order', '1', 'placed', '\"p4yl04d\"', '{\"a\": []}')",
    )
    .await?;
    env.wait_states(&[("1", "parked")]).await?;
    relay.expect_drain().await?;
    let lines = parse_json_lines(&relay.log())?;
    let event = lines.iter().find(|line| line["reason"] == "bad_header").context("the quarantined event")?;
    assert_eq!(event["level"], "WARN");
    assert!(event["position"].as_str().is_some_and(|position| position.ends_with("/0")), "{event}");
    assert!(event["message"].as_str().is_some_and(|text| text.starts_with("event quarantined: ")), "{event}");
    assert!(
        lines.iter().all(|line| line["timestamp"].is_string() && line["message"].is_string()),
        "{lines:?}"
    );

    env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
    let mut relay = RelayProcess::start(&program.set("recover.auto", "false"))?;
    relay.expect_exit(1).await?;
    let lines = parse_json_lines(&relay.log())?;
    let error = lines.iter().find(|line| line["level"] == "ERROR").context("find the fatal error")?;
    assert!(
        error["message"].as_str().is_some_and(|text| text.contains("\n  cure: postrider recover")),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn trace_log_contains_no_payloads_or_secrets() -> Result<()> {
    let mut env = TestEnv::new("trace log").await?;
    env.set("quarantine.auto_retry", "false");
    let level = "trace,lapin=trace,lapin::returned_messages=trace,amq_protocol=trace,tokio_postgres=trace,\
                 async_rs=trace,hyper=trace,rustls=trace";
    let program = env.program.clone().set("log.level", level).set("retry.attempts", "2");
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    let missing_exchange = env.scope.named("nobody");
    // One event is delivered, one has an invalid header, and one makes the broker close the channel.
    for columns in [
        ("headers", r#"{"h": "p4yl04d"}"#.to_owned()),
        ("headers", r#"{"h": ["p4yl04d"]}"#.to_owned()),
        ("exchange", missing_exchange),
    ] {
        let (column, value) = columns;
        env.execute(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, {column})
                 values ('order', gen_random_uuid(), 'placed', '\"p4yl04d\"', '{value}')"
        ))
        .await?;
    }
    env.next_message().await?;
    relay.wait_log("reason=channel_closed", LIMIT).await?;
    relay.wait_log("reason=bad_header", LIMIT).await?;
    // The broker returns an unroutable message together with its body.
    let unbound = env.queue.clone();
    unbound.delete().await?;
    env.write_event().await?;
    relay.wait_log("reason=unrouted", LIMIT).await?;
    // A retry reads the payloads back from the quarantine table.
    let rows = env.wait_rows("three rows", |rows| rows.len() == 3).await?;
    assert!(rows.iter().any(|row| row["reason"] == "unrouted"), "{rows:?}");
    let (printed, _) = expect(&env.admin, "quarantine retry --all", 1).await?;
    assert!(printed.contains("3 quarantined again"), "{printed}");
    relay.expect_drain().await?;
    assert!(relay.count_lines(" DEBUG ") > 0, "expected debug lines:\n{}", relay.log_text());
    drop(relay);
    // A failed login must not log the password.
    let url = env.scope.postgres_url(env.scope.roles().relay(), "wr0ng-secret");
    let log = RelayProcess::start(&program.set("postgres.url", url))?.expect_exit(1).await?;
    assert!(log.contains("28P01") && !log.contains("wr0ng-secret"), "{log}");
    Ok(())
}
