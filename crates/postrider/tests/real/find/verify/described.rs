//! `verify` for the consumers that the configuration describes.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use testenv::consumer::{Consumer, Delivery, Queue, QueueKind, take_ready};
use testenv::relay::Program;
use testenv::{Scope, Source, eventually};

use super::super::{emit, operator};
use super::{inbox, repair};
use crate::consumers::configured;
use crate::support::{BINARY, LIMIT, TestEnv, command, expect};

/// Waits for the exit code, and for each consumer's name and its counts `handled` and `missing`. Returns the reports.
async fn wait_all(program: &Program, code: i32, expected: &Value) -> Result<Value> {
    let mut last = String::new();
    let waited = eventually(format!("verify to report {expected}"), LIMIT, async || {
        let output = command(program, "verify --until now --json").await?;
        last = output.to_string();
        let reports = serde_json::from_str::<Value>(&output.stdout)?["consumers"].take();
        let counts = |report: &Value| json!([report["consumer"], report["handled"], report["missing"]]);
        let found: Value = reports.as_array().into_iter().flatten().map(counts).collect();
        Ok((found == *expected && output.code == Some(code)).then_some(reports))
    });
    waited.await.with_context(|| last)
}

#[tokio::test]
async fn every_described_consumer_is_compared_from_its_start_and_repaired() -> Result<()> {
    tokio::try_join!(Box::pin(compare_all(Source::Wal)), Box::pin(compare_all(Source::Polling))).map(drop)
}

async fn compare_all(source: Source) -> Result<()> {
    let scope = Scope::shared("verify all").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let (plain, database) = (operator(&env).await?, Scope::shared("verify all inbox").await?);
    let (billing_inbox, _) = (inbox(&env, &database).await?, inbox(&env, &env.scope).await?);
    let (_, refusal) = expect(&plain, "verify", 2).await?;
    assert!(refusal.contains("[[consumer]]") && refusal.contains("--consumer"), "{refusal}");

    let mut relay = env.start_relay().await?;
    emit(&env, "0", "placed", "").await?;
    env.wait_acknowledged().await?;
    let [billing, refunds, foreign] = ["billing", "refunds", "foreign"].map(|name| env.scope.named(name));
    let sections = |url: &str| {
        format!(
            "[[consumer]]\nname = 'billing'\nqueue = '{billing}'\nbind = ['order.placed']\ninbox = '{url}'
             [[consumer]]\nname = 'refunds'\nqueue = '{refunds}'\nbind = ['refund.*']
             [[consumer]]\nname = 'foreign'\nqueue = '{foreign}'\nbind = ['order.*']\ninbox = false"
        )
    };
    let (admin, _file) = configured(&env.admin, &sections(&database.admin_url()))?;
    expect(&admin, "consumers apply", 0).await?;
    let url = database.postgres_url(&env.scope.named("operator"), "relay-secret");
    let (operator, _file) = configured(&plain, &sections(&url))?;
    // Neither consumer has received anything, and neither is owed anything.
    wait_all(&operator, 0, &json!([["billing", 0, 0], ["refunds", 0, 0]])).await?;
    let (_, refusal) = expect(&plain, "verify", 1).await?;
    assert!(refusal.contains("the configuration lacks the consumer"), "{refusal}");

    let queue = Queue::existing(&env.scope.amqp_url(), &billing);
    let lost = emit(&env, "1", "placed", "").await?;
    emit(&env, "1", "paid", "").await?;
    env.wait_acknowledged().await?;
    queue.purge().await?;
    env.queue.purge().await?;
    let reports = wait_all(&operator, 1, &json!([["billing", 0, 1], ["refunds", 0, 0]])).await?;
    assert!(!reports.to_string().contains("relay-secret"), "{reports}");
    repair(&operator, &reports[0]).await?;
    let consumer = Consumer::start(&queue).await?;
    consumer.wait_distinct(1, LIMIT).await?;
    let received = consumer.stop().await?;
    assert_eq!(received.iter().map(Delivery::message_id).collect::<Vec<_>>(), [&lost]);
    billing_inbox.execute("select postrider.inbox_claim('billing', $1)", &[&lost]).await?;
    env.expect_empty_queue().await?;
    let (page, _) = expect(&operator, "verify --until now", 0).await?;
    assert!(
        page.starts_with("consumer billing\nhandled         1\n") && page.contains("\nconsumer refunds\n"),
        "{page}"
    );

    // The consumer has handled a later event of one aggregate. That event lies outside the period that is verified.
    let (subscribed, other) = (emit(&env, "2", "placed", "").await?, emit(&env, "3", "placed", "").await?);
    let until = env.text("select to_json(clock_timestamp()) #>> '{}'").await?;
    let unsubscribed = emit(&env, "2", "placed", "").await?;
    env.wait_acknowledged().await?;
    queue.purge().await?;
    billing_inbox.execute("select postrider.inbox_claim('billing', $1)", &[&unsubscribed]).await?;
    wait_all(&operator, 1, &json!([["billing", 2, 2], ["refunds", 0, 0]])).await?;
    let line = format!("verify --repair --consumer billing --until {until}");
    let (_, remarks) = expect(&operator, &line, 1).await?;
    assert!(remarks.contains(&subscribed) && remarks.contains("--out-of-order"), "{remarks}");
    let expect_only = async |id: &String| {
        assert_eq!(take_ready(&queue).await?.iter().map(Delivery::message_id).collect::<Vec<_>>(), [id]);
        anyhow::Ok(billing_inbox.execute("select postrider.inbox_claim('billing', $1)", &[id]).await?)
    };
    expect_only(&other).await?;
    expect(&operator, &format!("{line} --out-of-order"), 0).await?;
    expect_only(&subscribed).await?;

    let newcomer = "\n[[consumer]]\nname = 'new'\nbind = ['#']\nhistory = true";
    let (unstarted, _file) = configured(&plain, &(sections(&url) + newcomer))?;
    let (_, refusal) = expect(&unstarted, "verify --consumer new --repair", 2).await?;
    assert!(refusal.contains("postrider consumers start"), "{refusal}");

    // An inbox that cannot be reached fails the command, but does not stop it.
    let (broken, _file) = configured(&plain, &sections(&format!("{url}_absent")))?;
    wait_all(&broken, 1, &json!([["billing", null, null], ["refunds", 0, 0]])).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_loss_behind_an_exchange_that_is_bound_to_the_relays_is_found() -> Result<()> {
    let env = TestEnv::new("verify downstream").await?;
    let (plain, _) = (operator(&env).await?, inbox(&env, &env.scope).await?);
    let name = env.scope.named("downstream");
    // The binding from the relay's exchange to this one is gone.
    let queue = Queue::bound(&env.scope.amqp_url(), &name, QueueKind::Classic, &name).await?;
    let section =
        format!("[[consumer]]\nname = 'billing'\nqueue = '{name}'\nexchange = '{name}'\nbind = ['order.*']");
    let (operator, _file) = configured(&plain, &section)?;
    let mut relay = env.start_relay().await?;
    let lost = emit(&env, "1", "placed", "").await?;
    env.wait_message(&lost).await?;
    let reports = wait_all(&operator, 1, &json!([["billing", 0, 1]])).await?;

    // That binding may keep events out on purpose, so the repair must not pass it.
    repair(&operator, &reports[0]).await?;
    env.wait_message(&lost).await?;
    assert_eq!(queue.depth().await?, 0);
    relay.expect_drain().await?;
    queue.delete().await
}
