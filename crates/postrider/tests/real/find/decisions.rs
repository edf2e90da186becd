//! A decision belongs to the event: no recovery sends a discarded or cancelled event, or stores an event twice.

use anyhow::Result;
use testenv::consumer::drain;
use testenv::{Scope, Source};

use super::{emit, find, operator, wait_found};
use crate::support::{BINARY, LIMIT, TestEnv, expect};

const TOMORROW: &str = ", due_at => now() + '1 day'";

/// Starts with no binding, so that each event is quarantined at once.
async fn unrouted(name: &str, source: Source) -> Result<TestEnv> {
    let scope = Scope::shared(name).await?;
    let mut env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    env.set("retry.attempts", "1");
    env.queue.unbind(env.name(), "#").await?;
    Ok(env)
}

/// Makes the next recovery read every row of the outbox. No relay may be running.
pub(super) async fn lose_source(env: &TestEnv, source: Source) -> Result<()> {
    env.execute("update postrider.relay set confirmed_xid = '3'").await?;
    if source == Source::Polling {
        return env
            .execute(
                "alter table postrider.outbox disable trigger user; alter table postrider.outbox enable trigger user",
            )
            .await;
    }
    env.wait_slot_free().await?;
    expect(&env.admin, "slot drop --yes", 0).await.map(drop)
}

async fn delivered_ids(env: &TestEnv) -> Result<Vec<String>> {
    Ok(drain(&env.queue).await?.iter().map(|delivery| delivery.message_id().to_owned()).collect())
}

#[tokio::test]
async fn a_recovery_skips_the_events_that_are_stored_or_decided() -> Result<()> {
    tokio::try_join!(Box::pin(recover_stored(Source::Wal)), Box::pin(recover_stored(Source::Polling)))
        .map(drop)
}

async fn recover_stored(source: Source) -> Result<()> {
    let mut env = unrouted("decisions", source).await?;
    env.set("quarantine.auto_retry", "false");
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    // The application's clock is ahead of the database's.
    let discarded = emit(&env, "discarded", "placed", ", occurred_at => now() + '1 hour'").await?;
    let reused = emit(&env, "reused", "placed", "").await?;
    emit(&env, "parked", "placed", "").await?;
    emit(&env, "scheduled", "reminder", TOMORROW).await?;
    let cancelled = emit(&env, "cancelled", "reminder", TOMORROW).await?;
    env.wait_rows("five rows", |rows| rows.len() == 5).await?;
    expect(&operator, &format!("quarantine discard --id {discarded} --id {reused} --yes"), 0).await?;
    expect(&operator, "scheduled cancel --aggregate order/cancelled --yes", 0).await?;
    relay.expect_drain().await?;
    let before = env.rows().await?;

    env.queue.bind(env.name(), "#").await?;
    lose_source(&env, source).await?;
    env.execute("delete from postrider.outbox where aggregate_id = 'reused'").await?;
    emit(&env, "reused", "placed", &format!(", id => '{reused}'")).await?;
    env.execute("set local postrider.correct_timers = on; update postrider.outbox set event_version = 2")
        .await?;
    let printed = env.recover_after_deletions().await?;
    assert!(printed.contains("5 events, 1 of them"), "{printed}");
    assert_eq!(delivered_ids(&env).await?[0], reused);
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    assert!(delivered_ids(&env).await?.iter().all(|id| *id == reused));
    assert_eq!(env.rows().await?, before);

    // A replay sends a discarded event that it names, and never a cancelled one.
    let (printed, stderr) =
        expect(&operator, &format!("replay --id {discarded} --id {cancelled}"), 1).await?;
    assert!(
        stderr.contains("1 discarded event") && printed.contains("are cancelled: 1"),
        "{printed}{stderr}"
    );
    assert_eq!(delivered_ids(&env).await?, [discarded]);
    env.execute("update postrider.quarantine set revived = null").await?;
    assert_eq!(env.rows().await?, before);
    relay.expect_drain().await
}

#[tokio::test]
async fn a_discard_survives_the_loss_of_its_request() -> Result<()> {
    tokio::try_join!(Box::pin(lose_discard(Source::Wal)), Box::pin(lose_discard(Source::Polling))).map(drop)
}

/// Loses the slot, and then recovers automatically or switches to polling.
async fn lose_discard(next_source: Source) -> Result<()> {
    let env = unrouted("lost discard", Source::Wal).await?;
    let mut relay = env.start_relay().await?;
    let by_id = emit(&env, "1", "placed", "").await?;
    emit(&env, "2", "placed", "").await?;
    env.wait_rows("two rows", |rows| rows.len() == 2).await?;
    relay.expect_drain().await?;
    for selection in [format!("--id {by_id}"), "--aggregate order/2".to_owned()] {
        expect(&env.admin, &format!("quarantine discard {selection} --yes --no-wait"), 0).await?;
    }
    env.queue.bind(env.name(), "#").await?;
    lose_source(&env, Source::Wal).await?;
    let missed = emit(&env, "2", "paid", "").await?;
    if next_source == Source::Polling {
        expect(&env.admin, "init --source polling", 0).await?;
        env.grant().await?;
    }
    let mut relay = env.start_relay().await?;
    assert_eq!(env.next_message().await?.message_id(), missed);
    env.wait_states(&[("1", "discarded"), ("2", "discarded")]).await?;
    env.expect_empty_queue().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_decision_is_kept_for_as_long_as_its_outbox_row() -> Result<()> {
    // A polling relay may prune at once, whereas a slot's restart position advances slowly.
    let mut env = unrouted("old decisions", Source::Polling).await?;
    env.set("quarantine.auto_retry", "false");
    let mut relay = env.start_relay().await?;
    for order in ["kept", "gone"] {
        emit(&env, order, "placed", "").await?;
    }
    emit(&env, "cancelled", "reminder", TOMORROW).await?;
    env.wait_rows("three rows", |rows| rows.len() == 3).await?;
    expect(&env.admin, "quarantine discard --all --yes", 0).await?;
    expect(&env.admin, "scheduled cancel --all --yes", 0).await?;
    let late = emit(&env, "late", "reminder", ", due_at => now() + '1 hour'").await?;
    env.execute(&format!("select postrider.cancel('{late}')")).await?;
    let states = [("kept", "discarded"), ("cancelled", "cancelled"), ("late", "cancelled")];
    env.wait_rows("the cancellation", |rows| rows.len() == 4 && rows[3]["state"] == "cancelled").await?;
    relay.expect_drain().await?;
    // Move the cancellation past the due time. Only the stored row then shows that the event was not sent.
    env.execute("update postrider.cancellation set at = at + '2 hours'").await?;
    env.execute(
        "update postrider.quarantine set changed_at = now() - interval '1 year';
         delete from postrider.outbox where aggregate_id = 'gone'",
    )
    .await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("older than quarantine.retention_days", LIMIT).await?;
    let rows = env.wait_states(&states).await?;
    assert!(rows.iter().all(|row| row["body"].is_null()), "{rows:?}");
    relay.expect_drain().await?;

    env.queue.bind(env.name(), "#").await?;
    lose_source(&env, Source::Polling).await?;
    env.recover_after_deletions().await?;
    env.expect_empty_queue().await?;
    // The row of a late cancellation may also belong to a duplicate of an event that was sent.
    wait_found(&env.admin, "--all", &["discarded", "cancelled", "unknown"]).await.map(drop)
}

#[tokio::test]
async fn an_event_that_is_both_recovered_and_streamed_is_stored_once() -> Result<()> {
    let mut env = unrouted("stored once", Source::Wal).await?;
    env.set("quarantine.auto_retry", "false");
    let name = env.name();
    env.execute(&format!("alter publication {name} drop table postrider.outbox")).await?;
    env.execute(&format!("alter publication {name} add table postrider.outbox")).await?;
    emit(&env, "1", "placed", "").await?;
    emit(&env, "2", "reminder", TOMORROW).await?;
    let printed = env.recover_after_deletions().await?;
    assert!(
        printed.contains("existing rows: 0 sent, 1 in quarantine") && printed.contains("1 scheduled"),
        "{printed}"
    );
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    assert_eq!(env.rows().await?.len(), 2);
    env.queue.bind(name, "#").await?;
    env.retry("--all").await?;
    let next = emit(&env, "1", "paid", "").await?;
    env.wait_message(&next).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_polling_recovery_counts_an_event_that_keeps_its_captured_position() -> Result<()> {
    let env = unrouted("captured position", Source::Polling).await?;
    emit(&env, "1", "reminder", TOMORROW).await?;
    // The row of this event is deleted, so the recovery cannot copy it. This event and the previous one therefore keep
    // their captured positions.
    emit(&env, "2", "placed", "").await?;
    env.execute("delete from postrider.outbox where aggregate_id = '2'").await?;
    lose_source(&env, Source::Polling).await?;
    emit(&env, "3", "placed", "").await?;
    let printed = env.recover_after_deletions().await?;
    assert!(
        printed.contains("existing rows: 0 sent, 1 in quarantine") && printed.contains("1 scheduled"),
        "{printed}"
    );
    assert_eq!(env.rows().await?.len(), 3);
    Ok(())
}

#[tokio::test]
async fn the_same_id_in_another_table_is_another_event() -> Result<()> {
    let columns =
        "id serial, aggregate_type text default 'order', aggregate_id text, event_type text default 'placed',
        payload json default '{}', headers json";
    let tables = format!("create table a ({columns}); create table b (like a including all)");
    let env = TestEnv::with_tables("same id", &tables, &[("outbox.table", "public.a,public.b")]).await?;
    env.execute("alter table b alter id set default 1").await?;
    let mut relay = env.start_relay().await?;
    env.execute("insert into a (aggregate_id, headers) values ('1', '[]')").await?;
    env.wait_rows("one row", |rows| rows.len() == 1).await?;
    expect(&env.admin, "quarantine discard --all --yes", 0).await?;
    relay.expect_drain().await?;
    lose_source(&env, Source::Wal).await?;
    env.execute("update a set headers = null; insert into b (aggregate_id) values ('2')").await?;
    env.recover_after_deletions().await?;
    assert_eq!(delivered_ids(&env).await?, ["1"]);
    assert_eq!(find(&env.admin, "--aggregate order/1").await?[0]["state"], "discarded");
    Ok(())
}

#[tokio::test]
async fn a_replay_sends_a_discarded_event_only_once_it_has_been_named() -> Result<()> {
    let mut env = unrouted("replay discarded", Source::selected()).await?;
    env.set("quarantine.auto_retry", "false");
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    let id = emit(&env, "1", "placed", "").await?;
    env.wait_rows("the quarantined event", |rows| rows.len() == 1).await?;
    // A decision can be repeated, but it cannot name an event to which it does not apply.
    for (command, code) in [
        (format!("quarantine discard --id {id} --id mistyped --yes"), 1),
        (format!("quarantine discard --id {id} --yes"), 0),
        (format!("quarantine retry --id {id}"), 1),
        ("scheduled cancel --id mistyped --yes".to_owned(), 1),
        ("scheduled send --id mistyped".to_owned(), 1),
    ] {
        expect(&operator, &command, code).await?;
    }
    env.queue.bind(env.name(), "#").await?;
    let (printed, _) = expect(&operator, "replay --since 2h", 0).await?;
    assert!(printed.contains("are discarded: 1"), "{printed}");

    let queue = format!("--queue {} --bind #", env.queue.name());
    for (selection, events) in [
        (format!("--since 2h {queue}"), 0),
        (format!("--id {id} {queue}"), 1),
        (format!("--since 2h {queue}"), 1),
        ("--since 2h".to_owned(), 0),
        (format!("--id {id}"), 1),
        ("--since 2h".to_owned(), 1),
    ] {
        expect(&operator, &format!("replay {selection}"), 0).await?;
        assert_eq!(delivered_ids(&env).await?, vec![id.clone(); events], "{selection}");
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn a_replay_leaves_out_only_the_discarded_route_of_an_event() -> Result<()> {
    let mut env = unrouted("replay one route", Source::selected()).await?;
    env.set("quarantine.auto_retry", "false");
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    let routes =
        "[[route]]\nrabbitmq.routing_key = 'order.second'\n[[route]]\nrabbitmq.routing_key = 'third'";
    std::fs::write(&file, routes)?;
    env.set("config", &file.to_string_lossy());
    env.queue.bind(env.name(), "order.*").await?;
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    emit(&env, "1", "placed", "").await?;
    env.wait_rows("the third message in quarantine", |rows| rows.len() == 1).await?;
    expect(&operator, "quarantine discard --all --yes", 0).await?;
    drain(&env.queue).await?;
    env.queue.bind(env.name(), "#").await?;
    // The second change is what `quarantine.retention_days` does.
    for change in ["body = body", "body = null, headers = '{}', further = null"] {
        env.execute(&format!("update postrider.quarantine set {change}")).await?;
        expect(&operator, "replay --since 2h", 0).await?;
        let keys: Vec<_> =
            drain(&env.queue).await?.into_iter().map(|delivery| delivery.routing_key).collect();
        assert_eq!(keys, ["order.placed", "order.second"], "{change}");
    }
    expect(&operator, &format!("replay --since 2h --queue {} --bind #", env.queue.name()), 0).await?;
    assert_eq!(delivered_ids(&env).await?.len(), 1);
    relay.expect_drain().await
}
