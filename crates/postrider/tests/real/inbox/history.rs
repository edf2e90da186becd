//! `postrider consumers start`. The model test runs it under traffic.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testenv::consumer::{Delivery, Queue, Value, take_ready};
use testenv::eventually;
use testenv::process::{Account, WorkDir};
use testenv::relay::Program;

use crate::support::{LIMIT, TestEnv, expect};

/// A consumer of `order.*` that is described in a file of its own.
struct Analytics {
    program: Program,
    start: String,
    queue: Queue,
    _folder: WorkDir,
}

impl Analytics {
    fn describe(env: &TestEnv) -> Result<Self> {
        let (name, folder) = (env.scope.named("analytics"), WorkDir::create("history", Account::current())?);
        let section =
            format!("[[consumer]]\nname = '{name}'\nbind = ['order.*']\ninbox = false\nhistory = true");
        folder.write("postrider.toml", &section)?;
        Ok(Self {
            program: env.admin.clone().argument("--config").argument(folder.folder().join("postrider.toml")),
            start: format!("consumers start {name}"),
            queue: Queue::existing(&env.scope.amqp_url(), &name),
            _folder: folder,
        })
    }

    async fn expect_queue(&self, ids: &[&String]) -> Result<Vec<Delivery>> {
        let arrived = take_ready(&self.queue).await?;
        ensure!(
            arrived.iter().map(Delivery::message_id).eq(ids.iter().map(|id| id.as_str())),
            "{arrived:#?}"
        );
        Ok(arrived)
    }
}

async fn emit(env: &TestEnv, kind: &str, more: &str) -> Result<String> {
    env.text(&format!("select postrider.emit('{kind}', '1', 'changed', '{{}}'{more})::text")).await
}

#[tokio::test]
async fn a_start_sends_what_the_consumer_is_bound_for_and_nothing_that_was_withdrawn() -> Result<()> {
    let env = TestEnv::new("history").await?;
    let analytics = Analytics::describe(&env)?;
    let (_, stderr) = expect(&analytics.program, &format!("{} --wait 1", analytics.start), 1).await?;
    assert!(stderr.contains("none is running") && analytics.queue.depth().await.is_err(), "{stderr}");
    expect(&analytics.program, "consumers start unknown", 2).await?;
    let marking =
        analytics.program.clone().set("outbox.published_at", "sent_at").set("outbox.only", "sent_at=null");
    let (_, stderr) = expect(&marking, &analytics.start, 2).await?;
    assert!(stderr.contains("--include-filtered"), "{stderr}");

    let mut relay = env.start_relay().await?;
    let first = emit(&env, "order", "").await?;
    emit(&env, "customer", "").await?;
    let later = ", due_at => now() + interval '1 day'";
    let (_pending, sent_early) = (emit(&env, "order", later).await?, emit(&env, "order", later).await?);
    env.execute("select postrider.cancel(postrider.emit('order', '1', 'late', '{}', due_at => now() + interval '1 s'))").await?;
    let malformed = emit(&env, "order", r#", headers => '{"nested": []}'"#).await?;
    env.wait_acknowledged().await?;
    expect(&env.admin, &format!("scheduled send --id {sent_early}"), 0).await?;
    let (_, stderr) = expect(&analytics.program, &analytics.start, 1).await?;
    assert!(stderr.contains(&format!("build the message of the event {malformed}")), "{stderr}");

    expect(&env.admin, &format!("quarantine discard --id {malformed} --yes"), 0).await?;
    let (stdout, _) = expect(&analytics.program, &analytics.start, 0).await?;
    assert!(stdout.contains("sent 2 retained events"), "{stdout}");
    let live = emit(&env, "order", "").await?;
    env.wait_message(&live).await?;
    let (stdout, _) = expect(&analytics.program, &analytics.start, 0).await?;
    assert!(stdout.contains("already been started"), "{stdout}");
    let arrived = analytics.expect_queue(&[&first, &sent_early, &live]).await?;
    assert_eq!(arrived[0].headers["postrider_routing_key"], Value::Text("order.changed".to_owned()));
    relay.expect_drain().await
}

#[tokio::test]
async fn a_queue_with_live_events_is_refused_until_it_is_deleted() -> Result<()> {
    let env = TestEnv::new("history refused").await?;
    let analytics = Analytics::describe(&env)?;
    let name = analytics.queue.name();
    let mut relay = env.start_relay().await?;
    let old = emit(&env, "order", "").await?;
    env.wait_message(&old).await?;
    expect(&env.admin, &format!("queue declare {name} --bind order.*"), 0).await?;
    let live = emit(&env, "order", "").await?;
    env.wait_message(&live).await?;

    let (_, stderr) = expect(&analytics.program, &analytics.start, 1).await?;
    analytics.expect_queue(&[&live]).await?;
    let (_, way_out) = stderr.split_once("rabbitmqctl ").unwrap_or_default();
    let (scope, user) = (&env.scope, env.scope.named("user"));
    scope.ctl().run(&way_out.split_whitespace().collect::<Vec<_>>()).await?;
    // These are the permissions that the manual names.
    let (own, exchange) = (format!("^{name}(\\.|$)"), format!("^{}$", env.name()));
    scope.ctl().add_user(&user, "br0ker-secret").await?;
    let patterns = [&own, &format!("{own}|^amq\\.default$"), &format!("{own}|{exchange}")];
    scope.ctl().set_permissions(scope.vhost(), &user, patterns.map(String::as_str)).await?;
    let restricted =
        analytics.program.clone().set("rabbitmq.url", scope.amqp_url_for(&user, "br0ker-secret"));
    expect(&restricted, &analytics.start, 0).await?;
    analytics.expect_queue(&[&old, &live]).await?;
    relay.expect_drain().await
}

mod extended {
    use super::*;

    /// Runs a command, and returns its duration and its peak memory.
    async fn measure(program: &Program, line: &str) -> Result<(Duration, u64)> {
        let (began, mut peak) = (Instant::now(), 0);
        let mut command = program.start(&line.split(' ').collect::<Vec<_>>())?;
        eventually("the command to end", Duration::from_secs(3600), async || {
            peak = peak.max(command.usage().map_or(0, |usage| usage.peak_rss_bytes));
            Ok((!command.is_running()?).then_some(()))
        })
        .await?;
        ensure!(command.wait_exit(LIMIT).await?.success(), "{}", command.log_text());
        Ok((began.elapsed(), peak))
    }

    /// `HISTORY_EVENTS` sets the size. The times are only printed.
    #[tokio::test]
    async fn a_long_history_needs_about_as_much_memory_as_a_replay() -> Result<()> {
        let events: u32 = std::env::var("HISTORY_EVENTS").map_or(Ok(100_000), |events| events.parse())?;
        let env = TestEnv::new("long history").await?;
        let analytics = Analytics::describe(&env)?;
        let name = analytics.queue.name();
        // The relay need not deliver the originals.
        env.execute(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             select 'order', (n % 10000)::text, 'changed', to_json(repeat('x', 200)) from generate_series(1, {events}) n"
        ))
        .await?;
        env.execute("analyze postrider.outbox").await?;
        expect(&env.admin, "slot advance --to end --yes", 0).await?;
        env.queue.unbind(env.name(), "#").await?;
        let mut relay = env.start_relay().await?;

        let (history, history_bytes) = measure(&analytics.program, &analytics.start).await?;
        ensure!(analytics.queue.depth().await? == events);
        analytics.queue.delete().await?;
        expect(&env.admin, &format!("queue declare {name} --bind order.*"), 0).await?;
        let (plain, plain_bytes) = measure(&env.admin, "replay --all").await?;
        ensure!(analytics.queue.depth().await? == events);
        analytics.queue.delete().await?;
        println!(
            "{events} events: history {history:.1?}, {history_bytes} bytes; replay {plain:.1?}, {plain_bytes} bytes"
        );
        ensure!(history_bytes <= plain_bytes + (48 << 20));
        relay.expect_drain().await
    }
}
