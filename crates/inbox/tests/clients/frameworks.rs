//! Runs the framework examples of the libraries' pages as printed, on messages in the format of each preset.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Message, Value};
use testenv::{LIMIT, Link, Protocol};

use crate::env::{TestEnv, message, text_header};
use crate::project::{Language, Project};

const BACKLOG: u32 = 500;

#[tokio::test]
async fn faststream() -> Result<()> {
    check(Language::Python, "FastStream", plain).await
}

#[tokio::test]
async fn celery() -> Result<()> {
    check(Language::Python, "Celery", |id, payload| Message {
        headers: vec![text_header("task", "placed"), text_header("id", id)],
        ..plain(id, &format!("[[{payload}],{{}},null]"))
    })
    .await
}

#[tokio::test]
async fn nestjs() -> Result<()> {
    check(Language::TypeScript, "NestJS", |id, payload| {
        plain(id, &format!(r#"{{"pattern":"placed","data":{payload}}}"#))
    })
    .await
}

#[tokio::test]
async fn spring_amqp() -> Result<()> {
    check(Language::Java, "Spring AMQP", plain).await
}

#[tokio::test]
async fn watermill() -> Result<()> {
    check(Language::Go, "Watermill", |id, payload| Message {
        headers: vec![text_header("_watermill_message_uuid", id)],
        ..plain(id, payload)
    })
    .await
}

fn plain(id: &str, body: &str) -> Message {
    Message { body: body.into(), ..message(id) }
}

async fn check(language: Language, heading: &str, encode: fn(&str, &str) -> Message) -> Result<()> {
    let example = language.example(heading)?;
    let defers = example.defers();
    let project = Project::build(language, &heading.replace(' ', "-"), example).await?;
    let env = TestEnv::for_examples(&[
        ("x-single-active-consumer", Value::Bool(true)),
        ("x-dead-letter-exchange", Value::Text(String::new())),
        ("x-dead-letter-routing-key", Value::Text("reports.parked".to_owned())),
        // This allows for the kill below. A message that the outage requeues as well is dead-lettered.
        ("x-delivery-limit", Value::Int(1)),
    ])
    .await?;
    let database = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    let start =
        || env.start_example(project.program(&project.example.run), &database.through(&env.database_url()));
    let backlog = (1..=BACKLOG).map(|number| encode(&format!("E-{number}"), "{}"));
    env.send(backlog.chain([encode("E-1", "{}"), encode("E-2", r#"{"changed":true}"#)])).await?;

    // An open claim stops the consumer in the middle of the backlog. It is killed there, and its successor
    // loses the database there.
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; select postrider.inbox_claim('report-worker', 'E-200')").await?;
    let killed = start()?;
    env.wait_blocked(1).await?;
    drop(killed);
    env.execute("select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'ROLE'")
        .await?;
    let _consumer = start()?;
    env.wait_blocked(1).await?;
    database.refuse().await?;
    database.cut().await?;
    blocker.batch_execute("rollback").await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    database.accept().await?;

    if defers {
        let stored = "select string_agg(message_id || ' ' || reason, ', ') from postrider.inbox_deferred";
        env.wait_until(&format!("select ({stored}) = 'E-2 mismatch'")).await?;
    } else {
        assert_eq!(
            env.parking.wait_take(LIMIT).await?.message_id(),
            "E-2",
            "only the mismatch is dead-lettered"
        );
    }
    env.wait_until(&format!("select counter >= {BACKLOG} from report")).await?;
    assert_eq!(env.text("select counter from report").await?, BACKLOG.to_string());
    assert_eq!(env.parking.depth().await?, 0);
    let overtaken = "select count(*) from (select completed_at < lag(completed_at)
        over (order by substr(message_id, 3)::int) as early from postrider.inbox) as messages where early";
    assert_eq!(env.text(overtaken).await?, "0");
    if defers {
        check_retry(&env, encode("failing", "{}")).await?;
    }
    Ok(())
}

/// An example that defers messages must also run their retries.
async fn check_retry(env: &TestEnv, message: Message) -> Result<()> {
    env.execute(&format!("alter table report add constraint closed check (counter <= {BACKLOG})")).await?;
    env.send([message]).await?;
    env.wait_until("select count(*) = 1 from postrider.inbox_deferred where reason = 'failed'").await?;
    env.execute("alter table report drop constraint closed").await?;
    env.wait_until(&format!("select counter = {BACKLOG} + 1 from report")).await
}
