//! Messages that cannot be handled: the work is rolled back, counted, retried and finally parked.
//!
//! These are parts of a scenario in `verdicts.rs`, which starts the consumer.

use anyhow::Result;
use testenv::consumer::Value;

use crate::env::{TestEnv, message, typed};
use crate::project::{Language, Project, run};

pub(super) async fn failures_are_retried_with_backoff_and_then_parked(env: &TestEnv) -> Result<()> {
    env.send([typed("E-1", "flaky"), typed("E-2", "fail")]).await?;
    let parked = env.expect_parked("E-2", "exhausted").await?;
    assert_eq!(parked.headers.get("inbox_parked_attempts"), Some(&Value::Int(3)));
    assert!(
        parked.text("inbox_parked_error").is_some_and(|error| error.contains("out of stock")),
        "{parked:?}"
    );
    // The pauses are 100 and 200 ms, less jitter. A slow machine only makes them longer.
    let retried = "select (attempts, last_error is null, completed_at - received_at > '200 ms')
        from postrider.inbox where message_id = 'E-1'";
    assert_eq!(env.text(retried).await?, "(3,t,t)");
    env.expect_handled("E-1").await
}

pub(super) async fn poison_is_parked_at_once(env: &TestEnv) -> Result<()> {
    env.send([typed("E-1", "poison")]).await?;
    let parked = env.expect_parked("E-1", "poison").await?;
    assert_eq!(parked.headers.get("inbox_parked_attempts"), Some(&Value::Int(1)));
    assert!(parked.text("inbox_parked_error").is_some_and(|error| error.contains("unknown product")));

    env.execute("select postrider.inbox_begin('report-worker', 'leased')").await?;
    for unclaimable in ["", "E\0", "leased"] {
        env.send([message(unclaimable)]).await?;
        env.expect_parked(unclaimable, "poison").await?;
    }
    env.expect_handled("").await
}

/// Publishes what the test client cannot: nested and floating-point headers, and an id that is not UTF-8.
const PUBLISH_UNUSUAL: &str = r#".venv/bin/python - <<'END'
import os, pika
with pika.BlockingConnection(pika.URLParameters(os.environ["AMQP_URL"])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    for id, type in (("E-1", "poison"), (b"E-\xff", "placed")):
        headers = {"price": 9.5, "nested": [{"prices": [9.5]}], "aggregate_type": "a/b\\", "aggregate_id": "42"}
        properties = pika.BasicProperties(message_id=id, type=type, headers=headers)
        channel.basic_publish("", os.environ["QUEUE"], b"", properties)
END"#;

pub(super) async fn unusual_properties_can_be_parked(env: &TestEnv) -> Result<()> {
    let mut publish = Project::of_library(Language::Python).await?.shell(PUBLISH_UNUSUAL);
    publish.env("AMQP_URL", env.queue.url()).env("QUEUE", env.queue.name());
    run(publish).await?;
    env.send([message("next")]).await?;
    env.wait_handled(1).await?;
    assert_eq!(env.parking.depth().await?, 2);
    let parked = env.expect_parked("E-1", "poison").await?;
    assert!(parked.headers.contains_key("price") && parked.headers.contains_key("nested"), "{parked:?}");
    Ok(())
}
