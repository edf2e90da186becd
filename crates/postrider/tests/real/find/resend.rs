//! `replay --queue` and `quarantine retry --remap`.

use anyhow::{Result, ensure};
use testenv::consumer::{Queue, QueueKind, Value, drain};
use testenv::process::{Account, WorkDir};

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
    let (_, stderr) = expect(&operator, &format!("replay --all --queue {name}"), 2).await?;
    assert!(stderr.contains("--bind") && stderr.contains("--id"), "{stderr}");
    let (_, stderr) = expect(&operator, &format!("replay --all --queue {name} --bind #"), 1).await?;
    assert!(stderr.contains(&format!("the queue {name:?} does not exist")), "{stderr}");

    let billing = Queue::declare(&env.scope.amqp_url(), &name, QueueKind::Classic, &[]).await?;
    expect(&operator, &format!("replay --type paid --queue {name} --bind order.*"), 0).await?;
    let delivery = billing.wait_take(LIMIT).await?;
    assert_eq!(delivery.message_id(), ids[1]);
    assert_eq!(delivery.headers["postrider_exchange"], Value::Text(env.name().to_owned()));
    assert_eq!(delivery.headers["postrider_routing_key"], Value::Text("order.paid".to_owned()));
    assert!(billing.take().await?.is_none());
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_to_a_queue_sends_only_what_the_queue_is_bound_for() -> Result<()> {
    let env = TestEnv::new("replay bindings").await?;
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    let secret = env.text("select postrider.emit('customer', '1', 'bank_details', '{}')::text").await?;
    let ids = [emit(&env, "1", "placed", "").await?, emit(&env, "1", "paid", "").await?];
    env.wait_acknowledged().await?;
    let name = env.scope.named("analytics");
    let queue = Queue::declare(&env.scope.amqp_url(), &name, QueueKind::Classic, &[]).await?;
    let directory = WorkDir::create("replay-bindings", Account::current())?;
    directory.write(
        "described.toml",
        &format!("[[consumer]]\nname = {name:?}\nbind = ['order.*']\ninbox = false"),
    )?;
    let described = format!("--config {}", directory.folder().join("described.toml").display());
    let expect_replay = async |options: &str, code, expected: &[String]| {
        expect(&operator, &format!("replay --queue {name} {options}"), code).await?;
        let arrived: Vec<_> = drain(&queue).await?.iter().map(|one| one.message_id().to_owned()).collect();
        ensure!(arrived == expected, "{options}: {arrived:?}");
        Ok(())
    };

    expect_replay("--all --bind order.*", 0, &ids).await?;
    expect_replay(&format!("--all {described}"), 0, &ids).await?;
    expect_replay(&format!("--all {described} --bind *.paid --bind customer.*"), 0, &ids[1..]).await?;
    expect_replay(&format!("--id {secret} {described}"), 1, &[]).await?;
    // The database's record applies if the configuration lacks the section.
    env.execute(&format!(
        "insert into postrider.consumer (slot, name, queue, bindings, has_inbox)
         values ('{}', 'analytics', '{name}', '{{order.*}}', false)",
        env.name()
    ))
    .await?;
    expect_replay("--all", 0, &ids).await?;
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
    env.execute("select postrider.emit('order', n::text, 'paid', '{}') from generate_series(1, 185) n")
        .await?;
    env.wait_acknowledged().await?;
    env.queue.purge().await?;

    let (_, stderr) =
        expect(&env.admin, &format!("replay --all --queue {} --bind #", env.queue.name()), 1).await?;
    assert!(stderr.contains("the first 1 of 186 events was submitted"), "{stderr}");
    assert_eq!(env.rows().await?.len(), 1);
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
    env.set("quarantine.auto_retry", "false");
    env.set("retry.attempts", "1");
    env.set("rabbitmq.routing_key", "typo.{event_type}");
    env.queue.unbind(env.name(), "#").await?;
    env.queue.bind(env.name(), "order.*").await?;
    let operator = operator(&env).await?.set("rabbitmq.routing_key", "{aggregate_type}.{event_type}");
    let operator = operator.argument("--accept-difference=rabbitmq.routing_key");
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
