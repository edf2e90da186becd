//! Both drivers write and cancel the same events.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use postrider_inbox::consumer::{Event, Handle, HandleError};
use postrider_inbox::outbox::{self, NewEvent};
use serde_json::{Value, json};
use tokio_postgres::Transaction;

use super::fixture::{TestEnv, message};

const SCHEMA: &str = include_str!("../../../../../sql/schema.sql");
const ID: &str = "0190a6f2-7c3b-7def-8a11-2b6c1d9e4f50";
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn event(kind: &str) -> NewEvent {
    NewEvent::new("order", 7, kind, json!({"note": "it's é"}))
}

fn complete_event() -> NewEvent {
    event("placed")
        .id(ID)
        .event_version(2)
        .header("tenant", "acme")
        .occurred_at(UNIX_EPOCH + Duration::from_micros(1_500_001))
        .aggregate_seq(3)
        .correlation_id("C-7")
        .causation_id("E-1")
        .traceparent(TRACEPARENT)
        .routing_key("key")
        .exchange("shop")
        .content_type("text/plain")
}

/// The functions of the two modules differ only in the type of the transaction.
macro_rules! write_events {
    ($module:ident, $transaction:expr) => {{
        use postrider_inbox::$module::{cancel, cancel_timer, cancel_timer_of, emit, schedule};
        let later = SystemTime::now() + Duration::from_secs(3600);
        assert_eq!(emit($transaction, complete_event()).await?, ID);
        emit($transaction, NewEvent::new("order", 7, "empty", ())).await?;
        let id = emit($transaction, event("delayed").due_at(later)).await?;
        cancel($transaction, &id).await?;
        schedule($transaction, event("expired"), later, None).await?;
        schedule($transaction, event("expired"), later, None).await?;
        schedule($transaction, event("reminded"), later, Some("reminder")).await?;
        cancel_timer_of($transaction, "order", 7, "reminder").await?;
        // This argument compiles only if the parameter's type is `&str`, as it was in 0.5.0.
        cancel_timer($transaction, "order", String::from("7").as_ref(), "reminder").await?;
    }};
}

async fn check_events(env: &TestEnv) -> Result<()> {
    let query = "select json_agg(e order by number)::text from postrider.emitted() e";
    let events: Vec<Value> = serde_json::from_str(env.sql.query_one(query, &[]).await?.get(0))?;
    let first = json!({
        "number": 1, "id": ID, "aggregate_type": "order", "aggregate_id": "7", "event_type": "placed",
        "body": r#"{"note":"it's é"}"#, "due_us": null, "cancelled": false, "correlation_id": "C-7",
        "exchange": "shop", "routing_key": "key", "content_type": "text/plain",
        "headers": {
            "tenant": "acme", "aggregate_type": "order", "aggregate_id": "7", "aggregate_seq": 3, "event_version": 2,
            "causation_id": "E-1", "traceparent": TRACEPARENT, "occurred_at": "1970-01-01T00:00:01.500001Z",
        },
    });
    assert_eq!(events[0], first);
    assert_eq!(events[1]["body"], Value::Null);
    let cancelled: Vec<_> = events[2..].iter().map(|event| event["cancelled"].clone()).collect();
    assert_eq!(cancelled, [true, true, false, true]);
    Ok(())
}

#[tokio::test]
async fn tokio_postgres_writes_events() -> Result<()> {
    let env = TestEnv::new("emit postgres").await?;
    let mut client = env.scope.connect().await?;
    let error = outbox::emit(&client.transaction().await?, event("placed")).await.unwrap_err();
    assert!(error.to_string().ends_with("run `postrider init`"), "{error}");
    env.sql.batch_execute(SCHEMA).await?;
    let transaction = client.transaction().await?;
    write_events!(outbox, &transaction);
    transaction.commit().await?;
    check_events(&env).await
}

#[cfg(feature = "sqlx")]
#[tokio::test]
async fn sqlx_writes_events() -> Result<()> {
    let env = TestEnv::new("emit sqlx").await?;
    let pool = sqlx::PgPool::connect(env.sqlx_url().await?).await?;
    let error = postrider_inbox::sqlx::emit(&mut pool.begin().await?, event("placed")).await.unwrap_err();
    assert!(error.to_string().ends_with("run `postrider init`"), "{error}");
    env.sql.batch_execute(SCHEMA).await?;
    let mut transaction = pool.begin().await?;
    write_events!(sqlx, &mut transaction);
    transaction.commit().await?;
    check_events(&env).await
}

struct Emits;

impl Handle for Emits {
    async fn handle(&self, cause: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        outbox::emit(transaction, event("inherited").caused_by(cause)).await?;
        outbox::emit(transaction, event("explicit").correlation_id("own").caused_by(cause)).await?;
        Ok(())
    }
}

#[tokio::test]
async fn a_handler_passes_on_the_correlation_and_causation_ids() -> Result<()> {
    let env = TestEnv::new("loop emits").await?;
    env.sql.batch_execute(include_str!("../../../../../sql/outbox_partitioned.sql")).await?;
    env.sql.batch_execute(SCHEMA).await?;
    let mut cause = message("E-1", "placed");
    cause.properties.correlation_id = Some("C-7".to_owned());
    env.publish(vec![cause]).await?;
    let _running = env.run(Emits);
    let emitted = "select count(*) from postrider.outbox
        where causation_id = 'E-1' and (event_type, correlation_id) in (('inherited', 'C-7'), ('explicit', 'own'))";
    env.wait_number(emitted, 2).await
}
