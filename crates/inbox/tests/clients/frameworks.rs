//! Runs the framework examples of the libraries' pages as printed, on messages in the format of each preset.

mod spring_boot;

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Message, Value};
use testenv::{Link, Protocol};

use crate::env::{Program, TestEnv, aggregate, message, text_header};
use crate::project::{Language, Project};

const BACKLOG: u32 = 500;

#[tokio::test]
pub(crate) async fn faststream() -> Result<()> {
    check(Language::Python, "FastStream", plain).await
}

#[tokio::test]
pub(crate) async fn celery() -> Result<()> {
    check(Language::Python, "Celery", |id, payload| Message {
        headers: [aggregate("42"), vec![text_header("task", "placed"), text_header("id", id)]].concat(),
        ..plain(id, &format!("[[{payload}],{{}},null]"))
    })
    .await
}

#[tokio::test]
pub(crate) async fn nestjs() -> Result<()> {
    check(Language::TypeScript, "NestJS", |id, payload| {
        plain(id, &format!(r#"{{"pattern":"placed","data":{payload}}}"#))
    })
    .await
}

#[tokio::test]
pub(crate) async fn spring_amqp() -> Result<()> {
    let service = spring_boot::Service::build("Spring AMQP").await?;
    // The first process, which the test kills, has only one listener. With eight listeners, the broker could redeliver
    // the message to each of them as the connection closes, and exceed the delivery limit. The second process uses the
    // settings from the manual.
    let mut variable = Some(("SPRING_RABBITMQ_LISTENER_SIMPLE_CONCURRENCY", "1"));
    check_program(
        |env, database| service.start(env, database.port(), env.queue.url(), variable.take()),
        plain,
    )
    .await
}

#[tokio::test]
pub(crate) async fn watermill() -> Result<()> {
    check(Language::Go, "Watermill", |id, payload| Message {
        headers: [aggregate("42"), vec![text_header("_watermill_message_uuid", id)]].concat(),
        ..plain(id, payload)
    })
    .await
}

fn plain(id: &str, body: &str) -> Message {
    Message { body: body.into(), ..message(id) }
}

async fn check(language: Language, heading: &str, encode: fn(&str, &str) -> Message) -> Result<()> {
    let example = language.example(heading)?;
    let project = Project::build(language, &heading.replace(' ', "-"), example).await?;
    let start = |env: &TestEnv, database: &Link| {
        env.start_example(project.program(&project.example.run), &database.through(&env.database_url()))
    };
    check_program(start, encode).await
}

async fn check_program(
    mut start: impl FnMut(&TestEnv, &Link) -> Result<Program>,
    encode: fn(&str, &str) -> Message,
) -> Result<()> {
    let env = TestEnv::for_examples(&[
        ("x-single-active-consumer", Value::Bool(true)),
        ("x-dead-letter-exchange", Value::Text(String::new())),
        ("x-dead-letter-routing-key", Value::Text("reports.parked".to_owned())),
        // This allows for the kill below. A message that the outage requeues as well is dead-lettered.
        ("x-delivery-limit", Value::Int(1)),
    ])
    .await?;
    let database = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    let backlog = (1..=BACKLOG).map(|number| encode(&format!("E-{number}"), "{}"));
    env.send(backlog.chain([encode("E-1", "{}"), encode("E-2", r#"{"changed":true}"#)])).await?;

    // An open claim stops the consumer in the middle of the backlog. It is killed there, and its successor
    // loses the database there.
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; select postrider.inbox_claim('report-worker', 'E-200')").await?;
    let killed = start(&env, &database)?;
    env.wait_blocked(1).await?;
    drop(killed);
    env.execute("select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'ROLE'")
        .await?;
    let _consumer = start(&env, &database)?;
    env.wait_blocked(1).await?;
    database.refuse().await?;
    database.cut().await?;
    blocker.batch_execute("rollback").await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    database.accept().await?;

    let stored = "select string_agg(message_id || ' ' || reason, ', ') from postrider.inbox_deferred";
    env.wait_until(&format!("select ({stored}) = 'E-2 mismatch'")).await?;
    env.wait_until(&format!("select counter >= {BACKLOG} from report")).await?;
    assert_eq!(env.text("select counter from report").await?, BACKLOG.to_string());
    assert_eq!(env.parking.depth().await?, 0);
    let overtaken = "select count(*) from (select completed_at < lag(completed_at)
        over (order by substr(message_id, 3)::int) as early from postrider.inbox) as messages where early";
    assert_eq!(env.text(overtaken).await?, "0");
    env.execute("select postrider.inbox_discard(number) from postrider.inbox_deferred").await?;
    check_retries(&env, ["failing", "later"].map(|id| encode(id, "{}"))).await
}

/// An example must pass on the headers that name the aggregate, and must run the retries.
async fn check_retries(env: &TestEnv, messages: [Message; 2]) -> Result<()> {
    env.execute(&format!("alter table report add constraint closed check (counter <= {BACKLOG})")).await?;
    env.send(messages).await?;
    env.wait_until("select count(*) = 2 from postrider.inbox_deferred").await?;
    let states =
        "select string_agg(message_id || ' ' || state, ', ' order by number) from postrider.inbox_deferred";
    assert_eq!(env.text(states).await?, "failing retrying, later blocked");
    env.execute("alter table report drop constraint closed").await?;
    env.wait_until(&format!("select counter = {BACKLOG} + 2 from report")).await
}
