//! `replay --queue` and `quarantine retry --remap`.

use anyhow::Result;
use testenv::consumer::{Queue, QueueKind, Value};

use super::{emit, operator, wait_found};
use crate::support::{LIMIT, TestEnv, expect};

#[tokio::test]
async fn a_replay_can_select_a_type_and_reach_one_queue() -> Result<()> {
    let env = TestEnv::new("replay queue").await?;
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    let ids = [emit(&env, "1", "placed", "").await?, emit(&env, "1", "paid", "").await?];
    env.wait_messages(&ids).await?;
    let name = env.scope.named("billing");
    let (_, stderr) = expect(&operator, &format!("replay --all --queue {name}"), 1).await?;
    assert!(stderr.contains(&format!("the queue {name:?} does not exist")), "{stderr}");

    let billing = Queue::declare(&env.scope.amqp_url(), &name, QueueKind::Classic, &[]).await?;
    expect(&operator, &format!("replay --type paid --queue {name}"), 0).await?;
    let delivery = billing.wait_take(LIMIT).await?;
    assert_eq!(delivery.message_id(), ids[1]);
    assert_eq!(delivery.headers["postrider_exchange"], Value::Text(env.name().to_owned()));
    assert_eq!(delivery.headers["postrider_routing_key"], Value::Text("order.paid".to_owned()));
    assert!(billing.take().await?.is_none());
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_that_the_relay_may_not_publish_prints_a_fix_that_works() -> Result<()> {
    let mut env = TestEnv::new("replay refused").await?;
    let (scope, own) = (env.scope.clone(), format!("^{}$", env.name()));
    let user = scope.named("user");
    scope.ctl().add_user(&user, "br0ker-secret").await?;
    scope.ctl().set_permissions(scope.vhost(), &user, [&own, &own, "^$"]).await?;
    env.set("rabbitmq.url", &scope.amqp_url_for(&user, "br0ker-secret"));
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "1", "placed", "").await?;
    env.wait_message(&id).await?;

    let (_, stderr) = expect(&env.admin, &format!("replay --all --queue {}", env.queue.name()), 1).await?;
    let (cause, retry) = stderr.split_once("then run: postrider ").unwrap_or_default();
    assert!(cause.contains("write permission on amq.default"), "{stderr}");
    scope.ctl().set_permissions(scope.vhost(), &user, [&own, ".*", "^$"]).await?;
    expect(&env.admin, retry, 0).await?;
    env.wait_message(&id).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn remapping_rebuilds_whole_aggregates_from_the_outbox_or_the_stored_row() -> Result<()> {
    let mut env = TestEnv::new("remap").await?;
    env.set("retry.attempts", "1");
    env.set("rabbitmq.routing_key", "typo.{event_type}");
    env.queue.unbind(env.name(), "#").await?;
    env.queue.bind(env.name(), "order.*").await?;
    let operator = operator(&env).await?.set("rabbitmq.routing_key", "{aggregate_type}.{event_type}");
    let mut relay = env.start_relay().await?;
    let ids = [
        emit(&env, "1", "placed", "").await?,
        emit(&env, "1", "paid", r#", headers => '{"nested": []}'"#).await?,
        emit(&env, "1", "shipped", "").await?,
    ];
    let found = wait_found(&operator, "--all", &["quarantined"; 3]).await?;
    assert_eq!(found[0]["next_step"], "postrider quarantine retry --aggregate order/1 --remap");
    env.execute("delete from postrider.outbox where event_type = 'shipped'").await?;

    // The row of the second event is still invalid, so the retry stops there.
    let (_, stderr) = expect(&operator, "quarantine retry --reason unrouted --remap", 1).await?;
    assert!(stderr.contains("did not rebuild 1 event: ") && stderr.contains("only the route"), "{stderr}");
    env.execute("update postrider.outbox set headers = null").await?;
    expect(&operator, "quarantine retry --all --remap", 0).await?;
    for (id, key) in ids.iter().zip(["order.placed", "order.paid", "order.shipped"]) {
        let delivery = env.next_message().await?;
        assert_eq!((delivery.message_id(), &*delivery.routing_key), (&**id, key));
        assert_eq!(delivery.body, format!("\"{}\"", crate::support::MARKER).as_bytes());
    }
    relay.expect_drain().await
}
