//! The state that `find` reports for each fate of an event.

use anyhow::Result;
use serde_json::json;
use testenv::{Scope, Source};

use super::{emit, find, operator, wait_found};
use crate::support::{BINARY, MARKER, TestEnv, expect};

#[tokio::test]
async fn each_event_has_its_state_with_either_source() -> Result<()> {
    tokio::try_join!(Box::pin(follow_events(Source::Wal)), Box::pin(follow_events(Source::Polling))).map(drop)
}

async fn follow_events(source: Source) -> Result<()> {
    let scope = Scope::shared("find states").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let operator = operator(&env).await?;
    let first = emit(&env, "1", "placed", "").await?;
    emit(&env, "2", "placed", r#", headers => '{"nested": []}'"#).await?;
    emit(&env, "2", "paid", "").await?;
    emit(&env, "3", "reminder", ", due_at => now() + '1 day'").await?;
    let cancelled = emit(&env, "3", "reminder", ", due_at => now() + '1 day'").await?;
    env.execute(&format!("select postrider.cancel('{cancelled}'::text)")).await?;
    let found = find(&operator, "--all").await?;
    let states: Vec<_> = found.iter().map(|event| &event["state"]).collect();
    assert_eq!(states, ["pending", "pending", "pending", "scheduled", "cancelled"]);
    assert_eq!((&found[0]["message_id"], &found[0]["next_step"]), (&json!(first), &json!("postrider run")));
    assert_eq!(
        (&found[0]["routes"][0]["routing_key"], &found[1]["reason"]),
        (&json!("order.placed"), &json!("bad_header"))
    );

    let mut relay = env.start_relay().await?;
    let found = wait_found(
        &operator,
        "--all",
        &["delivered", "quarantined", "quarantined", "scheduled", "cancelled"],
    )
    .await?;
    let bad = found[1]["message_id"].as_str().unwrap_or_default();
    expect(&operator, &format!("quarantine discard --id {bad} --yes"), 0).await?;
    expect(&operator, "quarantine retry --aggregate order/2", 0).await?;
    relay.expect_drain().await?;

    // The quarantine table still knows the events whose rows are gone.
    env.execute("delete from postrider.outbox where aggregate_id = '2'").await?;
    wait_found(&operator, "--aggregate order/2", &["discarded", "delivered"]).await?;
    assert_eq!(
        find(&operator, &format!("--id {}", first.to_uppercase())).await?[0]["message_id"],
        json!(first)
    );
    assert_eq!(find(&operator, "--type reminder --limit 1").await?[0]["message_id"], json!(cancelled));
    assert!(operator.expect(&["find", "--id", &first, "--payload"]).await?.contains(MARKER));
    let (printed, stderr) = expect(&operator, "find --id nonsense --json", 0).await?;
    assert!(printed == "[]\n" && stderr.contains("has such an event"), "{printed}{stderr}");
    expect(&operator, "find", 2).await.map(drop)
}

const TABLE: &str = "
    create table events (id serial primary key, live boolean default true, kind text default 'placed', body jsonb);
    insert into events (body) values ('{\"order\": 1}')";

#[tokio::test]
async fn rows_that_the_relay_may_have_missed_are_never_delivered() -> Result<()> {
    let settings = [
        ("outbox.table", "public.events"),
        ("outbox.aggregate_type", ""),
        ("outbox.aggregate_id", "body->>order"),
        ("outbox.defaults", "aggregate_type=order"),
        ("outbox.event_type", "kind"),
        ("outbox.payload", "body"),
        ("outbox.only", "live=true"),
    ];
    let mut env = TestEnv::with_tables("find gaps", TABLE, &settings).await?;
    env.set("recover.auto", "false");
    let operator = operator(&env).await?;
    let (_, stderr) = expect(&operator, "find --all", 1).await?;
    assert!(stderr.contains("grant select on public.events"), "{stderr}");
    env.execute("grant select on events to OPERATOR_ROLE").await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into events (live, body) values (true, '{\"order\": 1}'), (false, '{\"order\": 1}')")
        .await?;
    wait_found(&operator, "--aggregate order/1", &["unknown", "delivered", "filtered"]).await?;
    relay.expect_drain().await?;

    let name = env.name();
    env.execute(&format!("alter publication {name} drop table events")).await?;
    env.execute("insert into events (body) values ('{\"order\": 2}')").await?;
    env.execute(&format!("alter publication {name} add table events")).await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    let event = find(&operator, "--id 4").await?.remove(0);
    assert_eq!((&event["state"], &event["next_step"]), (&json!("unknown"), &json!("postrider recover")));
    relay.expect_drain().await?;

    // Dismissing the gap lets `prune` delete the row, but does not deliver it.
    let report: serde_json::Value =
        serde_json::from_str(&expect(&env.admin, "recover --dismiss --yes --json", 0).await?.0)?;
    assert!(
        report["events"].as_u64() > Some(0) && report["dismissed"][0]["cause"] == "publication_changed",
        "{report}"
    );
    let event = find(&operator, "--id 4").await?.remove(0);
    assert_eq!(
        (&event["state"], &event["next_step"]),
        (&json!("unknown"), &json!("if a consumer lacks it: postrider replay --id 4"))
    );
    Ok(())
}

#[tokio::test]
async fn times_are_read_as_people_type_them() -> Result<()> {
    let env = TestEnv::new("find times").await?;
    env.scope.connect().await?.require_time_zones().await?;
    emit(&env, "1", "placed", ", occurred_at => '2020-12-13 08:30Z'").await?;
    emit(&env, "2", "placed", ", occurred_at => now() - interval '90 minutes'").await?;
    let replay = async |since: &str| env.admin.output(&["replay", "--dry-run", "--since", since]).await;
    for since in
        ["13.12.2020 10:00 UTC+2", "Dec 13 2020 9:00 Europe/Paris", "2020-12-13T08:00:00Z", "1607846400"]
    {
        let output = replay(since).await?;
        assert_eq!(output.stderr, "postrider: --since is 2020-12-13T08:00:00Z\n", "{since}");
        assert_eq!(output.stdout, "2 events in the outbox\n", "{since}");
    }
    assert_eq!(replay("2 hours ago").await?.stdout, "1 event in the outbox\n");
    assert_eq!(replay("1h").await?.stdout, "0 events in the outbox\n");
    for since in
        ["03.12.2020", "2020-02-30", "2020-12-13 10:00 Mars/Olympus", "2020-10-25 02:30 Europe/Paris"]
    {
        assert_eq!(replay(since).await?.code, Some(2), "{since}");
    }
    Ok(())
}
