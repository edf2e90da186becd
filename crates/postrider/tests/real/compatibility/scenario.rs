//! Uses every command that prints JSON, and leaves quarantine and inbox rows in every state.

use anyhow::Result;
use testenv::consumer::{Message, Properties, Queue, QueueKind, publish};
use testenv::eventually;

use super::interface::Interface;
use super::{deferred, waiting};
use crate::support::{LIMIT, TestEnv};

const INBOX_ROWS: &str = "
select postrider.inbox_claim('worker', 'completed', content => 'body');
select postrider.inbox_record_failure('worker', 'failed', 'no paper');
select postrider.inbox_record_failure('worker', 'received', 'no paper');
select postrider.inbox_begin('worker', 'processing')";

/// Runs the scenario in an empty database and returns the interface that it observed.
pub(super) async fn run(env: &TestEnv) -> Result<Interface> {
    let mut interface = Interface::default();
    interface.add_commands(&env.admin).await?;
    interface.add_keys(&env.admin.expect(&["config", "--example"]).await?);
    env.admin.expect(&["init"]).await?;
    use_relay(env, &mut interface).await?;
    use_inbox(env, &mut interface).await?;
    // `slot create` refuses a table with rows.
    env.execute("delete from postrider.outbox").await?;
    let spare = env.scope.named("spare");
    for (command, flags) in [("slot create", ""), ("slot advance", "--to end --yes"), ("slot drop", "--yes")]
    {
        interface.add_output(&env.admin, command, &format!("{spare} {flags}")).await?;
    }
    env.execute(&format!("delete from postrider.relay where slot = '{spare}'")).await?;
    interface.add_sql(&env.sql).await?;
    Ok(interface)
}

/// Sets up polling in an empty database, and leaves a delivered event, an event in an open gap and two pending
/// events, each with that word as its type. With `can_schedule`, it also leaves the events of [`waiting::leave`].
/// Returns the interface that it observed.
pub(super) async fn run_polling(env: &TestEnv, can_schedule: bool) -> Result<Interface> {
    let insert = async |event_type: &str, n: u32| {
        env.text(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             values ('order', '42', '{event_type}', '{n}') returning id::text"
        ))
        .await
    };
    let mut interface = Interface::default();
    env.admin.expect(&["init", "--source", "polling"]).await?;
    let mut relay = env.admin.run()?;
    relay.wait_ready(LIMIT).await?;
    env.wait_message(&insert("delivered", 0).await?).await?;
    interface.add_json("/status", &relay.get("/status").await?.body)?;
    interface.add_metrics(&relay.get("/metrics").await?.body);
    relay.terminate(LIMIT).await?;
    if can_schedule {
        waiting::leave(env, &mut interface).await?;
    }

    let trigger = env
        .text("select quote_ident(tgname) from pg_trigger where tgrelid = 'postrider.outbox'::regclass and tgfoid = 'postrider.capture'::regproc")
        .await?;
    env.execute(&format!("alter table postrider.outbox disable trigger {trigger}")).await?;
    insert("missed", 1).await?;
    env.execute(&format!("alter table postrider.outbox enable always trigger {trigger}")).await?;
    // This records the gap, which a dump would otherwise lose.
    env.admin.expect(&["init"]).await?;
    insert("pending", 2).await?;
    insert("pending", 3).await?;
    let status = env.admin.output(&["status", "--json"]).await?;
    interface.add_json("status", &status.stdout)?;
    interface.add_sql(&env.sql).await?;
    Ok(interface)
}

/// Each aggregate is named after the quarantine state that it ends in.
async fn use_relay(env: &TestEnv, interface: &mut Interface) -> Result<()> {
    let exchange = env.scope.named("unbound");
    env.queue.bind(&exchange, "nothing").await?;
    let manual = env.admin.clone().set("quarantine.auto_retry", "false");
    let mut relay = manual.clone().set("retry.attempts", "1").run()?;
    relay.wait_ready(LIMIT).await?;
    let admin = env.admin.clone().set("http.listen", relay.http_address().await?);
    if interface.0.contains("command postrider tail") {
        let tail = admin.start(&["tail", "--json"])?;
        let line = eventually("tail to print an event", LIMIT, async || {
            env.wait_message(&env.write_event().await?).await?;
            Ok(tail.log().into_iter().find(|line| line.contains("\"verdict\"")))
        });
        interface.add_json("tail", &line.await?)?;
        env.execute("delete from postrider.outbox").await?;
    }
    env.execute(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers, exchange)
         select 'order', name, 'placed', json_build_object('n', n), '{{\"tenant\": \"a\"}}', '{exchange}'
         from unnest(array['parked', 'parked', 'released', 'delivered', 'discarded']) with ordinality t (name, n)"
    )).await?;
    wait_states(env, "parked parked parked parked parked").await?;
    env.execute(&format!(
        "update postrider.quarantine set exchange = '{}' where aggregate_id = 'delivered'",
        env.name()
    ))
    .await?;
    for (command, flags) in [
        ("quarantine retry", "--aggregate order/delivered"),
        ("quarantine discard", "--aggregate order/discarded --yes"),
        ("quarantine list", ""),
        ("quarantine show", "--all --payload"),
        ("replay", "--all --dry-run"),
        ("prune", "--older-than 7d --dry-run"),
        ("slot list", ""),
        ("doctor", ""),
        ("status", ""),
    ] {
        interface.add_output(&admin, command, flags).await?;
    }
    for path in ["/status", "/readyz"] {
        interface.add_json(path, &relay.get(path).await?.body)?;
    }
    interface.add_metrics(&relay.get("/metrics").await?.body);
    relay.terminate(LIMIT).await?;

    // With many attempts left, an unroutable row stays released.
    let mut relay = manual.set("retry.attempts", "100").set("limits.drain_timeout_ms", "100").run()?;
    relay.wait_ready(LIMIT).await?;
    let release = async || {
        admin.expect(&["quarantine", "retry", "--aggregate", "order/released", "--no-wait"]).await?;
        wait_states(env, "parked parked released delivered discarded").await
    };
    release().await?;
    if interface.0.contains("command postrider quarantine park") {
        interface.add_output(&admin, "quarantine park", "--aggregate order/released").await?;
        release().await?;
    }
    relay.terminate(LIMIT).await.map(drop)
}

async fn use_inbox(env: &TestEnv, interface: &mut Interface) -> Result<()> {
    env.admin.expect(&["init", "--inbox"]).await?;
    env.execute(INBOX_ROWS).await?;
    env.admin.expect(&["inbox", "retry", "--consumer", "worker", "--id", "received"]).await?;
    interface.add_output(&env.admin, "inbox list", "").await?;
    interface.add_output(&env.admin, "inbox show", "--consumer worker --id failed").await?;
    deferred::leave(env, interface).await?;

    let parking =
        Queue::declare(env.queue.url(), &env.scope.named("parked"), QueueKind::Classic, &[]).await?;
    let message = |id: &str| Message {
        properties: Properties { message_id: Some(id.to_owned()), ..Properties::default() },
        ..Message::default()
    };
    publish(parking.url(), "", parking.name(), vec![message("a"), message("b")]).await?;
    for (command, flags) in [
        ("parked list", ""),
        ("parked show", "--id a --payload"),
        ("parked retry", &format!("--id a --to-queue {}", env.queue.name())),
        ("parked discard", "--id b --unmarked --yes"),
    ] {
        interface.add_output(&env.admin, command, &format!("--queue {} {flags}", parking.name())).await?;
    }
    Ok(())
}

/// Waits until the quarantine rows of orders, in WAL order, have these states.
pub(super) async fn wait_states(env: &TestEnv, expected: &str) -> Result<()> {
    let query =
        "select coalesce(string_agg(state, ' ' order by commit_lsn, index), '') from postrider.quarantine
        where aggregate_type = 'order'";
    eventually(format!("the states {expected}"), LIMIT, async || {
        Ok((env.text(query).await? == expected).then_some(()))
    })
    .await
}

/// Replaces the outbox with the partitioned one, to observe its functions.
pub(super) async fn use_partitions(env: &TestEnv, script: &str, interface: &mut Interface) -> Result<()> {
    env.execute(&format!("drop table postrider.outbox; {script}")).await?;
    interface.add_sql(&env.sql).await
}
