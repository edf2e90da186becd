//! An event's time is the later of its event time and its due time, and a timer that has fired is an ordinary event.

use anyhow::Result;
use serde_json::Value;
use testenv::Scope;
use testenv::consumer::drain;
use testenv::relay::Program;

use crate::support::{TestEnv, command, expect};

async fn json(program: &Program, command: &str) -> Result<Value> {
    Ok(serde_json::from_str(&expect(program, &format!("{command} --json"), 0).await?.0)?)
}

async fn bodies(env: &TestEnv) -> Result<String> {
    let deliveries = drain(&env.queue).await?;
    Ok(deliveries
        .iter()
        .map(|delivery| String::from_utf8_lossy(&delivery.body))
        .collect::<Vec<_>>()
        .join(" "))
}

/// Writes an event that was written `age` ago, and is due `delay` from now.
fn timer(body: u32, age: &str, delay: &str) -> String {
    format!(
        "select postrider.emit('order', '{body}', 'expired', '{body}', occurred_at => now() - interval '{age}',
           due_at => now() + interval '{delay}')::text"
    )
}

#[tokio::test]
async fn a_timer_is_kept_found_and_replayed_by_its_due_time() -> Result<()> {
    let env = TestEnv::new("fired timers").await?;
    let mut relay = env.start_relay().await?;
    env.execute(&timer(0, "30 days", "1 year")).await?;
    // A stored event is also found by its real commit time, so the period begins after that commit.
    env.wait_acknowledged().await?;
    let since = format!("--since {}", env.text("select to_json(clock_timestamp()) #>> '{}'").await?);
    let ids = [env.text(&timer(3, "3 days", "2 s")).await?, env.text(&timer(30, "30 days", "2 s")).await?];
    env.wait_messages(&ids).await?;
    env.wait_acknowledged().await?;
    assert_eq!(json(&env.admin, "prune --older-than 7d --yes").await?[0]["rows"], 0);

    let found = async |period: &str| {
        let events = json(&env.admin, &format!("find {period}")).await?;
        let ids = events.as_array().into_iter().flatten().filter_map(|event| event["aggregate_id"].as_str());
        anyhow::Ok(ids.collect::<Vec<_>>().join(" "))
    };
    assert_eq!(found(&since).await?, "3 30");
    assert_eq!(found("--until 1h").await?, "");
    assert_eq!(found(&format!("{since} --until 2999-01-01")).await?, "0 3 30");
    assert_eq!(found("--since tomorrow").await?, "0");
    let (printed, _) = expect(&env.admin, "replay --since 1h", 0).await?;
    assert!(printed.contains("all events were delivered"), "{printed}");
    let replayed = bodies(&env).await?;
    assert!(replayed == "3 30" || replayed == "30 3", "{replayed}");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_says_that_timers_are_dropped_with_their_partition() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("dropped timers").await?).await?;
    env.execute(&expect(&env.admin, "sql outbox_partitioned", 0).await?.0).await?;
    env.execute("select postrider.create_outbox_partitions(1, '2031-05-06Z')").await?;
    env.admin.expect(testenv::Source::selected().init_arguments()).await?;
    let (_, warning) = expect(&env.admin, "replay --since 1h --dry-run", 0).await?;
    assert!(warning.contains("timers that were set before 2031-05-06"), "{warning}");
    Ok(())
}

#[tokio::test]
async fn a_replay_sends_a_fired_timer_at_the_place_of_its_due_time() -> Result<()> {
    let env = TestEnv::new("timer order").await?;
    let mut relay = env.start_relay().await?;
    // The first timer is replaced, and the second is cancelled only after it has fired.
    let expires = env
        .text(
            "select id::text from (select postrider.emit('order', '1', 'placed', '1', aggregate_seq => 1) as placed,
               postrider.schedule('order', '1', 'expired', '0', now() + interval '3 s') as replaced,
               postrider.schedule('order', '1', 'expired', '3', now() + interval '3 s') as id,
               postrider.emit('order', '1', 'changed', '2', aggregate_seq => 2) as changed) written",
        )
        .await?;
    env.wait_message(&expires).await?;
    env.wait_rows("the timer's row to be deleted", |rows| rows.iter().all(|row| row["state"] != "scheduled"))
        .await?;
    env.execute(&format!("select postrider.cancel('{expires}')")).await?;
    env.wait_message(
        &env.text("select postrider.emit('order', '1', 'paid', '4', aggregate_seq => 3)::text").await?,
    )
    .await?;
    let result = json(&env.admin, "replay --aggregate order/1").await?;
    assert_eq!((&result["events"], &result["dropped"]), (&5.into(), &1.into()), "{result}");
    assert_eq!(bodies(&env).await?, "1 2 3 4");
    relay.expect_drain().await
}

#[tokio::test]
async fn doctor_warns_about_pending_messages_until_they_are_rebuilt() -> Result<()> {
    let mut env = TestEnv::new("remap timers").await?;
    let mut relay = env.start_relay().await?;
    env.execute(&timer(1, "0", "1 year")).await?;
    env.execute(
        &timer(2, "0", "1 year").replace("due_at", "routing_key => 'own', headers => '{\"a\": 1}', due_at"),
    )
    .await?;
    env.wait_acknowledged().await?;
    let is_outdated = async |env: &TestEnv| {
        anyhow::Ok(json(&env.program, "doctor").await?.to_string().contains("outdated_messages"))
    };
    assert!(!is_outdated(&env).await?);

    env.set("message.format", "envelope");
    assert!(is_outdated(&env).await?);
    let result = json(&env.admin, "scheduled remap --all --accept-difference message.format").await?;
    assert_eq!(result, serde_json::json!({"events": 2, "rebuilt": 2}));
    assert!(!is_outdated(&env).await?);
    env.expect_empty_queue().await?;
    expect(&env.admin, "scheduled send --all", 0).await?;
    assert_eq!(bodies(&env).await?.matches(r#""messageId":"#).count(), 2);

    // Without its outbox row, an event still gets the new exchange.
    env.execute(&format!("{}; delete from postrider.outbox", timer(3, "0", "1 year"))).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.set("rabbitmq.exchange", "amq.topic");
    let findings = command(&env.program, "doctor --json").await?.stdout;
    assert!(findings.contains("PR-135"), "{findings}");
    expect(&env.admin, "scheduled remap --all --accept-difference message.format,rabbitmq.exchange", 0)
        .await?;
    assert_eq!(
        env.text("select exchange from postrider.quarantine where state = 'scheduled'").await?,
        "amq.topic"
    );
    Ok(())
}

#[tokio::test]
async fn rows_from_a_clock_that_is_slightly_ahead_stay_in_order() -> Result<()> {
    let table =
        "create table jobs (id serial primary key, aggregate_type text, aggregate_id text, event_type text,
        payload json, occurred_at timestamptz, scheduled_at timestamptz not null)";
    let env = TestEnv::with_tables(
        "clock skew",
        table,
        &[("outbox.table", "jobs"), ("outbox.due", "scheduled_at")],
    )
    .await?;
    let (config, _) = expect(&env.admin, "config --from-table jobs", 0).await?;
    assert!(config.contains(r#"due = "scheduled_at""#) && !config.contains("not published"), "{config}");
    let mut relay = env.start_relay().await?;
    for number in 1..=20 {
        let now = if number % 2 == 0 { "now()" } else { "now() + interval '500 ms'" };
        env.execute(&format!("insert into jobs values (default, 'a', '1', 'e', '{number}', {now}, {now})"))
            .await?;
    }
    env.execute("insert into jobs values (default, 'a', '1', 'e', '0', now(), now() + interval '1 day')")
        .await?;
    env.wait_acknowledged().await?;
    assert_eq!(bodies(&env).await?, (1..=20).map(|number| number.to_string()).collect::<Vec<_>>().join(" "));
    relay.expect_drain().await
}
