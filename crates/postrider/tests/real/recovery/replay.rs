//! `postrider replay` publishes rows of the outbox table again.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use testenv::consumer::{Delivery, Queue, QueueKind, Value, drain};

use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

const PAYLOAD: &str = r#" { "n": 12345678901234567890.123456789, "e":1E400, "a":1, "a" : 2 }"#;

fn is_replayed(delivery: &Delivery) -> bool {
    delivery.headers.get("postrider_replay") == Some(&Value::Bool(true))
}

#[tokio::test]
async fn replayed_messages_equal_the_originals() -> Result<()> {
    let env = TestEnv::new("replay").await?;
    let mut relay = env.start_relay().await?;
    let insert = |aggregate: &str, at: &str| {
        format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers, occurred_at)
             values ('order', '{aggregate}', 'placed', '{PAYLOAD}', '{{\"x\": 1}}', '{at}') returning id::text"
        )
    };
    let (mut ids, mut first) = (Vec::new(), Vec::new());
    for (aggregate, at) in
        [("1", "2026-01-01"), ("1", "2026-01-02"), ("2", "2026-01-03"), ("2", "2026-01-04")]
    {
        // Wait for each event, because different aggregates may arrive in any order.
        let id = env.text(&insert(aggregate, at)).await?;
        first.push(env.wait_message(&id).await?);
        ids.push(id);
    }

    for (args, expected) in [
        (format!("replay --id {}", ids[2]), &ids[2..3]),
        ("replay --aggregate order/1".to_owned(), &ids[..2]),
        ("replay --since 2026-01-02 --until 2026-01-04".to_owned(), &ids[1..3]),
        ("replay --aggregate order/2 --since 2026-01-04".to_owned(), &ids[3..]),
        ("replay --all".to_owned(), &ids[..]),
    ] {
        let (printed, _) = expect(&env.admin, &args, 0).await?;
        let plural = if expected.len() == 1 { "" } else { "s" };
        let asked = format!("asked the relay to send {} event{plural} again\n", expected.len());
        assert_eq!(printed, asked + "all events were delivered\n", "{args}");
        let mut arrived = Vec::new();
        for _ in expected {
            arrived.push(env.next_message().await?);
        }
        arrived.sort_by_key(|delivery| ids.iter().position(|id| id == delivery.message_id()));
        for (id, delivery) in expected.iter().zip(arrived) {
            let before = &first[ids.iter().position(|other| other == id).unwrap_or_default()];
            assert_eq!(delivery.message_id(), id, "{args}");
            assert_eq!((&delivery.body, &delivery.routing_key), (&before.body, &before.routing_key));
            assert_eq!(delivery.properties, before.properties);
            assert!(is_replayed(&delivery) && !is_replayed(before));
            let own = |name: &&String| !name.starts_with("postrider_");
            assert!(
                before.headers.keys().filter(own).all(|name| delivery.headers[name] == before.headers[name])
            );
        }
        env.expect_empty_queue().await?;
    }
    for (others, expected) in [
        ("", "0 events in the outbox\n"),
        (" --aggregate order/1 --aggregate order/2", "asked the relay to send 4 events again\n"),
    ] {
        let (printed, stderr) = expect(&env.admin, &format!("replay --aggregate odrer/1{others}"), 1).await?;
        ensure!(stderr.contains("cannot send \"odrer/1\": the outbox has no such row"), "{stderr}");
        assert_eq!(printed, expected);
    }
    assert_eq!(env.text("select count(*)::text from postrider.command").await?, "0");
    relay.expect_drain().await
}

#[tokio::test]
async fn replay_supports_another_exchange_and_reports_errors() -> Result<()> {
    let mut env = TestEnv::new("replay elsewhere").await?;
    env.set("quarantine.auto_retry", "false");
    env.set("retry.attempts", "1");
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    let other = env.scope.named("audit");
    let queue = Queue::bound(&env.scope.amqp_url(), &other, QueueKind::Classic, &other).await?;
    expect(&env.admin, &format!("replay --id {id} --exchange {other}"), 0).await?;
    let delivery = queue.wait_take(LIMIT).await?;
    assert_eq!((delivery.message_id(), &*delivery.exchange), (&*id, &*other));
    env.expect_empty_queue().await?;

    // A failed replay parks only the copy and does not block the aggregate.
    let nowhere = env.scope.named("nowhere");
    let (_, stderr) = expect(&env.admin, &format!("replay --id {id} --exchange {nowhere}"), 1).await?;
    ensure!(stderr.contains("1 event could not be delivered"), "{stderr}");
    let next = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
        select aggregate_type, aggregate_id, 'next', '1' from postrider.outbox returning id::text";
    let next = env.text(next).await?;
    env.wait_message(&next).await?;
    env.execute(&format!("delete from postrider.outbox where id = '{next}'")).await?;
    let queue = Queue::bound(&env.scope.amqp_url(), &nowhere, QueueKind::Classic, &nowhere).await?;
    expect(&env.admin, "quarantine retry --all", 0).await?;
    let delivery = queue.wait_take(LIMIT).await?;
    assert_eq!((delivery.message_id(), is_replayed(&delivery)), (&*id, true));

    let (printed, _) = expect(&env.admin, "replay --all --dry-run", 0).await?;
    assert_eq!(printed, "1 event in the outbox\n");
    let (printed, stderr) = expect(&env.admin, "replay --id nobody", 1).await?;
    ensure!(stderr.contains("cannot send \"nobody\""), "{stderr}");
    assert_eq!(printed, "0 events in the outbox\n");
    let (_, stderr) = expect(&env.admin, "replay", 2).await?;
    ensure!(stderr.contains("--since"), "{stderr}");
    let (_, stderr) = expect(&env.admin, "replay --since never", 2).await?;
    ensure!(stderr.contains("never"), "{stderr}");
    let program = env.admin.clone().set("outbox.id", "");
    let (_, stderr) = expect(&program, "replay --all --accept-difference outbox.id", 1).await?;
    ensure!(stderr.contains("no column for outbox.id"), "{stderr}");
    // Replay requires the `postrider_operator` role.
    let role = env.scope.named("operator");
    env.execute(&format!("create role {role} login password 'relay-secret'")).await?;
    let url = env.scope.postgres_url(&role, "relay-secret");
    let program = env.admin.clone().set("postgres.url", url);
    expect(&program, "replay --all", 1).await?;
    env.execute(&format!("grant OPERATOR_ROLE to {role}")).await?;
    expect(&program, "replay --all", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), id);
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_for_a_full_queue_does_not_fill_the_buffer() -> Result<()> {
    let mut env = TestEnv::new("replay full").await?;
    env.set("limits.in_flight_events", "100");
    env.execute(
        "select postrider.emit('order', (n % 10)::text, 'placed', to_json(n)) from generate_series(1, 300) n",
    )
    .await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    drain(&env.queue).await?;
    env.queue.unbind(env.name(), "#").await?;
    env.queue.bind(env.name(), "live.#").await?;
    let rejects = [("x-max-length", Value::Long(0)), ("x-overflow", Value::Text("reject-publish".into()))];
    let full =
        Queue::declare(&env.scope.amqp_url(), &env.scope.named("full"), QueueKind::Classic, &rejects).await?;
    full.bind(env.name(), "order.#").await?;
    // Without a running relay, the command submits all requests at once.
    env.wait_slot_free().await?;
    expect(&env.admin, "replay --all --no-wait", 0).await?;
    env.execute("select postrider.emit('order', '1', 'paid', '301')").await?;
    let live = env.text("select postrider.emit('live', '1', 'placed', '{}')::text").await?;
    let mut relay = RelayProcess::start(&env.program)?;
    env.wait_message(&live).await?;

    env.queue.bind(env.name(), "order.#").await?;
    full.delete().await?;
    let mut seen = BTreeSet::new();
    while seen.len() < 301 {
        let number: u32 = String::from_utf8(env.next_message().await?.body)?.parse()?;
        ensure!(number <= 10 || seen.contains(&(number - 10)), "{number} overtook its predecessor");
        seen.insert(number);
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replayed_event_that_fails_or_is_not_due_blocks_nothing() -> Result<()> {
    let env = TestEnv::new("replay unsent").await?;
    let mut relay = env.start_relay().await?;
    let bad = env
        .text(r#"select postrider.emit('order', '1', 'bad', '{}', headers => '{"a": {"b": 1}}')::text"#)
        .await?;
    env.wait_states(&[("1", "parked")]).await?;
    expect(&env.admin, "quarantine discard --all --yes", 0).await?;
    expect(&env.admin, &format!("replay --id {bad}"), 1).await?;
    env.wait_message(&env.text("select postrider.emit('order', '1', 'paid', '{}')::text").await?).await?;

    env.execute("select postrider.emit('order', '1', 'reminder', '{}', due_at => 'infinity')").await?;
    let (printed, _) = expect(&env.admin, "replay --type reminder", 0).await?;
    ensure!(printed.contains("when they are due, unless you run replay --cancel: 1"), "{printed}");
    let (printed, _) = expect(&env.admin, "replay --cancel", 0).await?;
    ensure!(printed.contains("drop the unsent events"), "{printed}");
    // Only the original is still scheduled.
    for command in ["scheduled list --json", "find --type reminder --json"] {
        let events: Vec<serde_json::Value> = serde_json::from_str(&expect(&env.admin, command, 0).await?.0)?;
        assert_eq!(events.len(), 1, "{events:?}");
    }
    relay.expect_drain().await
}
