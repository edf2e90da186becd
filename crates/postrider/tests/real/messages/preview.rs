//! `postrider preview`, and the check of column types that it shares with `doctor`.

use anyhow::Result;
use serde_json::Value;
use testenv::Scope;

use crate::support::{TestEnv, expect};

#[tokio::test]
async fn mistakes_are_found_before_anything_is_published() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("preview").await?).await?;
    env.execute(
        r#"create table events (id serial, aggregate_type text default 'order', aggregate_id int default 7,
             event_type text, payload json default '{"card": 4111}', occurred_at bigint not null default 1600000000,
             live boolean);
           insert into events (event_type, live) values ('old', true), (null, true), ('draft', false), ('placed', true)"#,
    )
    .await?;
    env.set("outbox.table", "events");
    env.set("outbox.only", "live=true");
    let (text, problems) = expect(&env.admin, "preview --limit 1", 1).await?;
    assert!(text.contains("bad_value") && problems.contains("occurred_at::epoch_ms"), "{text}{problems}");
    expect(&env.admin, "init --existing skip", 0).await?;
    env.grant().await?;
    env.execute("grant select on events to RELAY_ROLE").await?;
    assert!(expect(&env.program, "doctor", 1).await?.0.contains("PR-058"));

    env.set("outbox.occurred_at", "occurred_at::epoch_s");
    assert!(!expect(&env.program, "doctor", 0).await?.0.contains("PR-058"));
    let (json, _) = expect(&env.admin, "preview --limit 3 --json", 1).await?;
    let entries: Vec<Value> = serde_json::from_str(&json)?;
    assert_eq!(
        entries.iter().map(|entry| &entry["action"]).collect::<Vec<_>>(),
        ["quarantine", "ignore", "publish"]
    );
    assert_eq!(entries[2]["properties"]["routing_key"], "order.placed");
    assert_eq!(entries[2]["headers"]["occurred_at"], "2020-09-13T12:26:40.000000Z");
    let (text, _) = expect(&env.admin, "preview --limit 1", 0).await?;
    assert!(text.contains("order/7") && !text.contains("card") && !json.contains("card"), "{text}");
    assert!(expect(&env.admin, "preview --limit 1 --payload", 0).await?.0.contains(r#"{"card": 4111}"#));
    env.execute("revoke select on events from RELAY_ROLE").await?;
    assert!(expect(&env.program, "preview", 1).await?.1.contains("grant select on public.events"));
    env.expect_empty_queue().await
}
