//! `postrider erase`, and parked rows that are deleted with SQL.

use anyhow::Result;
use serde_json::{Value, json};
use testenv::consumer::{Queue, QueueKind};
use testenv::{Scope, eventually};

use super::{emit, operator, wait_found};
use crate::support::{LIMIT, MARKER, TestEnv, expect};

const BAD: &str = r#", headers => '{"nested": []}'"#;

#[tokio::test]
async fn erasing_leaves_no_trace_of_an_aggregate_and_keeps_the_others() -> Result<()> {
    let mut env = TestEnv::new("erase").await?;
    env.set("prune.archive_table", "public.archive");
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    let delivered = emit(&env, "ada", "placed", "").await?;
    let discarded = emit(&env, "ada", "paid", BAD).await?;
    emit(&env, "ada", "shipped", "").await?;
    emit(&env, "ada", "reminder", ", due_at => now() + '1 day'").await?;
    emit(&env, "bob", "placed", BAD).await?;
    env.wait_message(&delivered).await?;
    env.wait_rows("four rows", |rows| rows.len() == 4).await?;
    expect(&operator, &format!("quarantine discard --id {discarded} --yes"), 0).await?;
    env.execute("create table archive as table postrider.outbox").await?;
    // A missing privilege leaves every row in place, as the counts below show.
    for (privileges, object) in [
        ("grant select on archive to OPERATOR_ROLE", "public.archive"),
        (
            "grant delete on archive to OPERATOR_ROLE; revoke execute on function postrider.erase from OPERATOR_ROLE",
            "function erase",
        ),
    ] {
        env.execute(privileges).await?;
        let (_, error) = expect(&operator, "erase --aggregate order/ada --yes", 1).await?;
        assert!(error.contains(object), "{error}");
    }
    env.execute("grant execute on function postrider.erase to OPERATOR_ROLE").await?;

    let (printed, _) = expect(&operator, "erase --aggregate order/ada", 2).await?;
    assert!(printed.contains("postrider.quarantine: would erase 3 rows"), "{printed}");
    let result: Value = serde_json::from_str(
        &expect(&operator, "erase --aggregate order/ada --yes --wait 3m --json", 0).await?.0,
    )?;
    let rows = json!({"postrider.outbox": 4, "public.archive": 4, "postrider.quarantine": 3});
    let values = ["erased", "rows", "discarded", "delivered", "behind", "copies"].map(|key| &result[key]);
    assert_eq!(json!(values), json!([true, rows, 2, 0, [], []]));
    let traces = format!(
        "select string_agg(distinct case when t like '%bob%' then 'bob' else t end, ' ') from (
           select o::text from postrider.outbox o union all select a::text from archive a
           union all select q::text || coalesce(encode(body, 'escape'), '') from postrider.quarantine q) r (t)
         where t ~ '{MARKER}|\\mada\\M[,\"\\\\]'"
    );
    assert_eq!(env.text(&traces).await?, "bob");
    wait_found(&operator, "--aggregate order/ada", &["discarded"; 3]).await?;

    let next = emit(&env, "ada", "placed", "").await?;
    assert_eq!(env.next_message().await?.message_id(), next);
    relay.wait_metric("postrider_quarantine_events", &[], 1.0).await?;
    relay.expect_drain().await?;
    // A relay that may not read the requests records that, and would send the event.
    env.execute(r#"update postrider.relay set decisions_seen = decisions_seen || '{"erasures": false}'"#)
        .await?;
    emit(&env, "ada", "paid", "").await?;
    let (_, stderr) = expect(&operator, "erase --aggregate order/ada --yes --wait 1", 1).await?;
    assert!(stderr.contains("has not caught up"), "{stderr}");
    Ok(())
}

#[tokio::test]
async fn an_erasure_applies_to_an_interrupted_backfill() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("erase backfill").await?).await?;
    env.admin = env.admin.clone().set("outbox.table", "public.outbox");
    env.execute(
        "create table public.outbox (id bigint, aggregate_type text, aggregate_id text, event_type text, payload text);
         insert into public.outbox values (1, 'order', 'ada', 'placed', ''), (2, 'order', 'bob', 'placed', '')",
    )
    .await?;
    env.queue.unbind(env.name(), "#").await?;
    let rejects = [
        ("x-max-length", testenv::consumer::Value::Long(0)),
        ("x-overflow", testenv::consumer::Value::Text("reject-publish".into())),
    ];
    let full =
        Queue::declare(env.queue.url(), &env.scope.named("full"), QueueKind::Classic, &rejects).await?;
    full.bind(env.name(), "#").await?;
    let mut backfill = env.admin.start(&["init", "--existing", "publish"])?;
    backfill.wait_log("RabbitMQ refuses events of this route", LIMIT).await?;
    backfill.kill().await?;
    env.wait_slot_free().await?;

    let (_, stderr) = expect(&env.admin, "erase --aggregate order/ada --yes --wait 1", 0).await?;
    assert!(stderr.contains("deletes its copies"), "{stderr}");
    full.delete().await?;
    env.queue.bind(env.name(), "#").await?;
    expect(&env.admin, "init --existing publish", 0).await?;
    assert_eq!(env.next_message().await?.message_id(), "2");
    env.expect_empty_queue().await
}

#[tokio::test]
async fn the_relay_notices_that_parked_rows_were_deleted() -> Result<()> {
    let env = TestEnv::new("deleted rows").await?;
    let mut relay = env.start_relay().await?;
    for order in ["1", "2", "3"] {
        emit(&env, order, "placed", BAD).await?;
    }
    env.wait_acknowledged().await?;
    env.execute("delete from postrider.quarantine where aggregate_id <> '3'").await?;
    for id in [emit(&env, "1", "paid", "").await?, emit(&env, "1", "shipped", "").await?] {
        assert_eq!(env.next_message().await?.message_id(), id);
    }
    // No event of the second order arrives, so only the periodic count can notice.
    eventually("one parked aggregate", LIMIT, async || Ok(relay.expect_quarantined(1, 1).await.ok())).await?;
    relay.wait_log("deleted outside the relay", LIMIT).await?;
    emit(&env, "3", "paid", "").await?;
    relay.wait_metric("postrider_quarantine_events", &[], 2.0).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}
