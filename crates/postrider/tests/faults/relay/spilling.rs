//! One busy aggregate, one full queue or many undeliverable events do not stop the others.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, Queue, QueueKind, Value};
use testenv::eventually;
use testenv::oracle::Quarantine;
use testenv::writer::Reminders;

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario};

/// Five times the buffer.
const EVENTS: i32 = 1000;

fn small_buffer(options: Options, spill_bytes: &'static str) -> Options {
    Options { keys: "single.#", queue: QueueKind::Classic, ..options }
        .set("limits.in_flight_events", "200")
        .set("limits.spill_bytes", spill_bytes)
}

/// Commits `count` events of type `kind` in one transaction, spread over `aggregates`.
async fn write(scenario: &Scenario, kind: &str, count: i32, aggregates: i32, headers: &str) -> Result<()> {
    let statement = "with event as (
            insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq, headers)
            select $1, (n % $3)::text, 'placed', '{}', n / $3 + 1, $4::text::jsonb from generate_series(0, $2 - 1) n
            returning id, aggregate_type, aggregate_id, aggregate_seq, payload
        )
        insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
        select id, aggregate_type, aggregate_id, aggregate_seq, payload::text from event";
    let sql = scenario.env.sql().await?;
    sql.execute(statement, &[&kind, &count, &aggregates, &headers]).await.context("write events").map(drop)
}

/// Commits an event of another aggregate and waits for it.
async fn expect_other_delivered(scenario: &Scenario, consumer: &Consumer) -> Result<()> {
    let id = scenario.write_event(&TestEvent::new("other", 1)).await?;
    consumer.wait_until("the other event", LIMIT, |all| all.iter().any(|it| it.message_id() == id)).await
}

/// Binds a queue for `full.#`, and commits twice as many events as it holds.
async fn overfill_a_queue(scenario: &Scenario) -> Result<Queue> {
    let arguments =
        [("x-max-length", Value::Long(EVENTS.into())), ("x-overflow", Value::Text("reject-publish".into()))];
    let scope = &scenario.env.scope;
    let queue =
        Queue::declare(&scope.amqp_url(), &scope.named("full"), QueueKind::Classic, &arguments).await?;
    queue.bind(scenario.env.name(), "full.#").await?;
    write(scenario, "full", 2 * EVENTS, 100, "{}").await?;
    Ok(queue)
}

/// Consumes the events of [`overfill_a_queue`] and runs the oracle.
async fn drain_and_verify(scenario: &mut Scenario, full: Queue) -> Result<()> {
    let consumer = Consumer::start(&full).await?;
    consumer.wait_distinct(usize::try_from(2 * EVENTS)?, LIMIT).await?;
    scenario.taken = consumer.stop().await?;
    scenario.wait_quarantine("the rows to be deleted", |found| found.waiting() == 0).await?;
    scenario.verify().await?;
    full.delete().await
}

/// Waits until the output of `postrider status` contains all of `parts`.
async fn wait_status(scenario: &mut Scenario, parts: &[&str]) -> Result<()> {
    let address = scenario.relay().http_address().await?;
    let program = scenario.program.clone().set("http.listen", address);
    let mut text = String::new();
    let shown = eventually(format!("status to show {parts:?}"), LIMIT, async || {
        text = program.expect(&["status"]).await?;
        Ok(parts.iter().all(|part| text.contains(part)).then_some(()))
    });
    let shown = shown.await;
    shown.context(text)
}

async fn kill_and_restart(scenario: &mut Scenario) -> Result<()> {
    scenario.relay().kill().await?;
    scenario.postgres_link().rate(None);
    scenario.add_fault_marker_when_inactive().await?;
    scenario.relays.push(scenario.program.run()?);
    Ok(())
}

#[tokio::test]
async fn a_busy_aggregate_is_spilled_and_survives_kills_while_storing_and_draining() -> Result<()> {
    let options =
        small_buffer(Options { broker_link: true, ..Options::postgres_link() }, "100000000").short_lease();
    run_scenario("busy aggregate", options, async |scenario| {
        Quarantine::watch_spilling(&*scenario.env.sql().await?).await?;
        scenario.start_relay().await?;
        let consumer = Consumer::start(&scenario.env.queue).await?;
        scenario.env.add_fault_marker().await?;
        scenario.broker_link().rate(Some(4000));
        scenario.postgres_link().rate(Some(100_000));
        write(scenario, "single", EVENTS, 1, "{}").await?;
        scenario.wait_quarantine("the first rows", |found| found.waiting() > 0).await?;
        kill_and_restart(scenario).await?;

        expect_other_delivered(scenario, &consumer).await?;
        scenario.wait_acknowledged().await?;
        ensure!(consumer.distinct() < 800, "the other event waited for the busy aggregate");
        scenario.broker_link().rate(None);
        consumer.wait_distinct(consumer.distinct() + 100, LIMIT).await?;
        kill_and_restart(scenario).await?;

        scenario.wait_quarantine("the rows to be deleted", |found| found.waiting() == 0).await?;
        scenario.relay().wait_ready(LIMIT).await?;
        scenario.consumer = Some(consumer);
        scenario.verify().await.map(drop)
    })
    .await
}

#[tokio::test]
async fn events_for_a_full_queue_are_spilled_and_other_routes_are_delivered() -> Result<()> {
    run_scenario("full queue", small_buffer(Options::default(), "100000000"), async |scenario| {
        scenario.start_relay().await?;
        let consumer = Consumer::start(&scenario.env.queue).await?;
        let full = overfill_a_queue(scenario).await?;
        expect_other_delivered(scenario, &consumer).await?;
        wait_status(scenario, &["\nspilled ", "quarantine empty"]).await?;
        let relay = scenario.relay();
        relay.wait_log("spilling: ", LIMIT).await?;
        ensure!(relay.metric("postrider_spilled_bytes").await? > 0.0, "no size is reported");
        ensure!(relay.metric("postrider_quarantine_events").await? < 0.5, "spilled events count as failed");
        scenario.consumer = Some(consumer);
        drain_and_verify(scenario, full).await
    })
    .await
}

#[tokio::test]
async fn reading_pauses_at_the_spill_limit() -> Result<()> {
    run_scenario("spill limit", small_buffer(Options::default(), "50000"), async |scenario| {
        scenario.start_relay().await?;
        let full = overfill_a_queue(scenario).await?;
        wait_status(scenario, &["not ready: saturated", "\"full.placed\"", "Raise limits.spill_bytes"])
            .await?;
        scenario.relay().wait_log("have reached limits.spill_bytes", LIMIT).await?;
        drain_and_verify(scenario, full).await
    })
    .await
}

#[tokio::test]
async fn a_request_takes_effect_while_the_buffer_is_full() -> Result<()> {
    let options = small_buffer(Options::default(), "0").set("http.stalled_after_ms", "1000");
    run_scenario("request, full buffer", options, async |scenario| {
        scenario.start_relay().await?;
        let event = TestEvent { headers: Some(r#"{"a": {"b": 1}}"#), ..TestEvent::new("bad", 1) };
        let id = scenario.write_event(&event).await?;
        scenario.wait_parked(&id).await?;
        let full = overfill_a_queue(scenario).await?;
        wait_status(scenario, &["not ready: saturated", "\"full.placed\"", "Set limits.spill_bytes"]).await?;
        scenario.env.admin.expect(&["quarantine", "discard", "--all", "--yes"]).await?;
        ensure!(scenario.quarantine().await?.undelivered() == 0, "the event was not discarded");
        scenario.relay().wait_reason("saturated", LIMIT).await?;
        scenario.stop_relay(LIMIT).await?;
        full.delete().await
    })
    .await
}

#[tokio::test]
async fn a_valid_event_behind_many_undeliverable_ones_is_delivered() -> Result<()> {
    run_scenario("bad deployment", small_buffer(Options::default(), "0"), async |scenario| {
        scenario.start_relay().await?;
        let consumer = Consumer::start(&scenario.env.queue).await?;
        write(scenario, "single", EVENTS, EVENTS, r#"{"a": {"b": 1}}"#).await?;
        scenario.relay().wait_reason("held", LIMIT).await?;
        expect_other_delivered(scenario, &consumer).await?;
        let all = usize::try_from(EVENTS)?;
        scenario.wait_quarantine("every bad event", |found| found.undelivered() == all).await?;
        scenario.stop_relay(LIMIT).await
    })
    .await
}

#[tokio::test]
async fn scheduled_events_and_cancellations_survive_a_kill() -> Result<()> {
    run_scenario("scheduled", Options::postgres_link().short_lease(), async |scenario| {
        scenario.start_under_load().await?;
        scenario.env.add_fault_marker().await?;
        let reminders = Reminders::start(&scenario.env.scope.admin_url(), 1).await?;
        scenario.wait_quarantine("scheduled rows", |found| found.waiting() >= 10).await?;
        wait_status(scenario, &["\nscheduled "]).await?;
        kill_and_restart(scenario).await?;
        scenario.wait_published(500).await?;
        reminders.stop().await?;
        scenario.wait_acknowledged().await?;
        scenario.wait_quarantine("the rows to be sent or cancelled", |found| found.waiting() == 0).await?;
        scenario.verify().await.map(drop)
    })
    .await
}

mod extended {
    use testenv::RabbitMqOptions;

    use super::*;

    #[tokio::test]
    async fn a_trickling_aggregate_and_a_full_queue_are_named() -> Result<()> {
        let broker = RabbitMqOptions { plugins: vec!["rabbitmq_management"], ..RabbitMqOptions::default() };
        let options = small_buffer(Options { broker: Some(broker), ..Options::broker_link() }, "0");
        run_scenario("named", options, async |scenario| {
            let api = scenario.servers.rabbitmq.management_url().context("find the management API")?;
            let open = scenario.program.clone().set("http.listen", "0.0.0.0:0");
            scenario.program = scenario.program.clone().set("rabbitmq.management_url", api);
            scenario.start_relay().await?;
            scenario.broker_link().rate(Some(4000));
            write(scenario, "single", EVENTS, 1, "{}").await?;
            wait_status(scenario, &["not ready: saturated", "of aggregate single/0", "Set limits.spill"])
                .await?;
            scenario.broker_link().rate(None);

            let full = overfill_a_queue(scenario).await?;
            let named = format!("(queue &quot;{}&quot;)", full.name());
            let relay = scenario.relay();
            eventually("the page to name the queue", LIMIT, async || {
                Ok(relay.get("/").await?.body.contains(&named).then_some(()))
            })
            .await?;
            let ready = relay.get("/readyz").await?.body;
            ensure!(ready.contains("full.placed"), "{ready}");
            let address = relay.http_address().await?;
            let doctor =
                scenario.program.clone().set("http.listen", address).output(&["doctor"]).await?.stdout;
            let names_queue = |line: &str| line.contains("PR-096") && line.contains(full.name());
            ensure!(doctor.lines().any(names_queue), "{doctor}");
            drain_and_verify(scenario, full).await?;

            // This relay hides the routing key, and only the command has the management API.
            scenario.relays.push(open.run()?);
            let full = overfill_a_queue(scenario).await?;
            let line = scenario.relay().wait_log("listening on http://", LIMIT).await?;
            let address = line.rsplit("http://").next().unwrap_or_default().trim();
            let command = scenario.program.clone().set("http.listen", address);
            let status = eventually("status to name the queue", LIMIT, async || {
                let status = command.output(&["status"]).await?.stdout;
                Ok(status.contains(&format!("(queue {:?})", full.name())).then_some(status))
            })
            .await?;
            ensure!(!status.contains("management_url"), "{status}");
            scenario.relay().kill().await
        })
        .await
    }
}
