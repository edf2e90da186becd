//! While one event keeps failing, the relay cannot acknowledge, so `find` and `status` ask the relay itself.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testenv::relay::Program;
use testenv::{Scope, Source, eventually};

use crate::support::{BINARY, LIMIT, TestEnv, expect};

/// Returns the state of each event, and the whole answer, in the order of the aggregate ids and the types.
async fn find(program: &Program) -> Result<(Vec<String>, Value)> {
    let mut found: Value = serde_json::from_str(&expect(program, "find --all --json", 0).await?.0)?;
    let events = found.as_array_mut().context("read the events")?;
    events.sort_by_key(|event| (event["aggregate_id"].to_string(), event["event_type"].to_string()));
    let states = events.iter().filter_map(|event| event["state"].as_str()).map(str::to_owned).collect();
    Ok((states, found))
}

async fn explain_a_missing_binding(source: Source) -> Result<()> {
    let scope = Scope::shared("failing route").await?;
    let mut env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    env.set("retry.attempts", "1000");
    let relay = env.start_relay().await?;
    // No queue is bound to the second event's exchange. The third event waits behind that one.
    env.execute(
        "select postrider.emit('order', '42', 'placed', '{}');
         insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, exchange)
           values ('invoice', '7', 'issued', '{}', 'amq.direct');
         select postrider.emit('invoice', '7', 'paid', '{}');
         select postrider.emit('order', '43', 'placed', '{}')",
    )
    .await?;
    let watching = env.admin.clone().set("http.listen", relay.http_address().await?);
    let found = eventually("the other events to be delivered", LIMIT, async || {
        let (states, found) = find(&watching).await?;
        ensure!(states[2..] == ["pending", "pending"], "{found}");
        let is_explained = found[2]["detail"].to_string().contains("no queue is bound");
        Ok((states[..2] == ["delivered", "delivered"] && is_explained).then_some(found))
    })
    .await?;
    for event in [&found[2], &found[3]] {
        ensure!(
            event["next_step"].to_string().contains("queue declare NAME --exchange amq.direct"),
            "{event}"
        );
    }
    let (status, _) = expect(&watching, "status", 0).await?;
    ensure!(
        status.contains("routing key \"invoice.issued\"") && status.contains("queue declare"),
        "{status}"
    );
    Ok(())
}

#[tokio::test]
async fn find_and_status_name_a_missing_exchange() -> Result<()> {
    const CURE: &str = "declare the exchange \"absent\"";
    let env = TestEnv::new("missing exchange").await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, exchange)
           values ('invoice', '7', 'issued', '{}', 'absent')",
    )
    .await?;
    for (attempts, state) in [("1000", "pending"), ("1", "quarantined")] {
        let mut relay = env.program.clone().set("retry.attempts", attempts).run()?;
        let watching = env.admin.clone().set("http.listen", relay.http_address().await?);
        eventually("find to name the exchange", LIMIT, async || {
            let (states, found) = find(&watching).await?;
            let has_cure = found[0]["next_step"].as_str().is_some_and(|step| step.contains(CURE));
            Ok((states == [state] && has_cure).then_some(()))
        })
        .await?;
        let (status, _) = expect(&watching, "status", 0).await?;
        ensure!(
            state != "pending" || status.contains("exchange is missing") && status.contains(CURE),
            "{status}"
        );
        relay.kill().await?;
        env.wait_slot_free().await?;
    }
    Ok(())
}

#[tokio::test]
async fn find_and_status_explain_a_missing_binding_with_the_wal() -> Result<()> {
    explain_a_missing_binding(Source::Wal).await
}

#[tokio::test]
async fn find_and_status_explain_a_missing_binding_with_polling() -> Result<()> {
    explain_a_missing_binding(Source::Polling).await
}
