//! `consumers apply`, `consumers forget`, and what `doctor` says about a description.

use anyhow::{Result, ensure};
use testenv::consumer::{Delivery, Queue, take_ready};

use super::configured;
use crate::support::{TestEnv, expect};

async fn emit(env: &TestEnv, aggregate_type: &str) -> Result<String> {
    env.text(&format!("select postrider.emit('{aggregate_type}', '1', 'changed', '{{}}')::text")).await
}

#[tokio::test]
async fn a_description_is_applied_changed_and_forgotten() -> Result<()> {
    let env = TestEnv::new("consumers apply").await?;
    let name = env.scope.named("billing");
    let section = |bind: &str| format!("[[consumer]]\nname = '{name}'\nbind = {bind}");
    let (wide, _file) = configured(&env.admin, &section("['order.*', 'bank.*']"))?;
    let (report, _) = expect(&wide, "doctor", 1).await?;
    ensure!(report.contains("PR-160") && report.contains("has not been set up"), "{report}");
    let (plan, _) = expect(&wide, "consumers apply --dry-run", 0).await?;
    ensure!(plan.contains("would create") && plan.contains("would install"), "{plan}");
    assert_eq!(env.text("select (to_regclass('postrider.inbox') is null)::text").await?, "true");
    expect(&wide, "consumers apply", 0).await?;
    let (repeated, _) = expect(&wide, "consumers apply", 0).await?;
    ensure!(!repeated.contains("created") && !repeated.contains("installed"), "{repeated}");
    ensure!(expect(&wide, "doctor", 0).await?.0.contains("is set up"));

    // A pattern that the section has lost no longer delivers anything.
    let (narrow, _file) = configured(&env.admin, &section("'order.*'"))?;
    ensure!(expect(&narrow, "doctor", 1).await?.0.contains("has changed"));
    ensure!(expect(&narrow, "consumers apply", 0).await?.0.contains("unbound"));
    let mut relay = env.start_relay().await?;
    let (bank, order) = (emit(&env, "bank").await?, emit(&env, "order").await?);
    env.wait_messages([&bank, &order]).await?;
    env.wait_acknowledged().await?;
    let queue = Queue::existing(&env.scope.amqp_url(), &name);
    assert_eq!(take_ready(&queue).await?.iter().map(Delivery::message_id).collect::<Vec<_>>(), [&order]);

    queue.delete().await?;
    ensure!(expect(&narrow, "doctor", 1).await?.0.contains("has no queue"));
    // Creating the queue again must not excuse what it has missed.
    expect(&narrow, "consumers apply", 0).await?;
    ensure!(expect(&narrow, "verify --until now", 1).await?.0.contains(&order));
    // Neither must a new pattern.
    expect(&wide, "consumers apply", 0).await?;
    ensure!(expect(&wide, "verify --until now", 1).await?.0.contains(&order));
    ensure!(
        expect(&wide, &format!("consumers apply --excuse-before {name}=2999-01-01"), 2)
            .await?
            .1
            .contains("past")
    );
    expect(&wide, &format!("consumers apply --excuse-before {name}=now"), 0).await?;
    expect(&wide, "verify --until now", 0).await?;

    let (_, refusal) = expect(&env.admin, "prune --older-than 0s --yes", 1).await?;
    ensure!(refusal.contains("lacks the consumer") && refusal.contains("consumers forget"), "{refusal}");
    expect(&env.admin, &format!("consumers forget {name}"), 0).await?;
    expect(&env.admin, &format!("consumers forget {name}"), 1).await?;
    expect(&env.admin, "prune --older-than 0s --yes", 0).await?;
    relay.expect_drain().await?;
    queue.delete().await?;
    Queue::existing(&env.scope.amqp_url(), &format!("{name}.parked")).delete().await
}

#[tokio::test]
async fn an_existing_queue_can_be_described_for_a_table_without_times() -> Result<()> {
    let table = "create table events (id int primary key, aggregate_type text, aggregate_id text, event_type text, payload json)";
    let env = TestEnv::with_tables("consumers timeless", table, &[("outbox.table", "events")]).await?;
    let name = env.scope.named("billing");
    expect(&env.admin, &format!("queue declare {name} --bind order.*"), 0).await?;
    env.execute("insert into events values (1, 'order', '1', 'placed', '{}')").await?;
    for (bind, options) in [("order.*", format!("--since {name}=all")), ("order.placed", String::new())] {
        let (program, _file) =
            configured(&env.admin, &format!("[[consumer]]\nname = '{name}'\nbind = '{bind}'"))?;
        expect(&program, format!("consumers apply {options}").trim_end(), 0).await?;
    }
    for suffix in ["", ".parked"] {
        Queue::existing(&env.scope.amqp_url(), &format!("{name}{suffix}")).delete().await?;
    }
    Ok(())
}
