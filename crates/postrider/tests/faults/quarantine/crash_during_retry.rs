//! A quarantine retry keeps the order and loses nothing when the relay and the broker crash.

use std::collections::HashSet;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Delivery;
use testenv::oracle::{Quarantine, State};
use testenv::writer::Load;
use testenv::{Sql, eventually};

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario};

/// The number of the aggregate's events that a retry starts with.
const PARKED: i64 = 400;

/// The number of events that are added before each crash.
const ADDED: i64 = 40;

/// Writes the aggregate's next events, each in its own transaction.
async fn write_next(sql: &Sql, from: i64, to: i64) -> Result<()> {
    let block = "do $$
        declare written uuid;
        begin
            for n in :from .. :to loop
                insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
                values ('single', 'a', 'placed', '{ \"n\":1 }', n) returning id into written;
                insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
                values (written, 'single', 'a', n, '{ \"n\":1 }');
                commit;
            end loop;
        end $$"
        .replace(":from", &from.to_string())
        .replace(":to", &to.to_string());
    sql.batch_execute(&block).await.context("write the aggregate's next events")
}

/// Quarantines the aggregate's next events behind one whose exchange is missing. Then it creates the exchange and starts a
/// retry. `written` is the number of the aggregate's events so far.
async fn start_retry(scenario: &Scenario, sql: &Sql, written: &mut i64) -> Result<()> {
    let late = scenario.env.scope.named(&format!("late{written}"));
    scenario.write_event(&TestEvent { exchange: Some(&late), ..TestEvent::new("a", *written + 1) }).await?;
    write_next(sql, *written + 2, *written + PARKED).await?;
    *written += PARKED;
    let is_parked = |found: &Quarantine| i64::try_from(found.undelivered()).is_ok_and(|rows| rows >= PARKED);
    scenario.wait_quarantine("the aggregate to be parked", is_parked).await?;
    scenario.env.queue.bind(&late, "#").await?;
    scenario.servers.rabbitmq.remember_queues().await?;
    scenario.retry().await.map(drop)
}

/// Waits until `count` quarantine rows, or all of them, are delivered.
async fn wait_retried(scenario: &Scenario, count: usize) -> Result<()> {
    let enough =
        |found: &Quarantine| found.in_state(State::Delivered).count() >= count || found.undelivered() == 0;
    scenario.wait_quarantine(&format!("{count} rows to be delivered"), enough).await.map(drop)
}

/// The ids of the rows that are marked as delivered.
async fn delivered(scenario: &Scenario) -> Result<HashSet<String>> {
    let found = scenario.quarantine().await?;
    Ok(found.in_state(State::Delivered).filter_map(|row| row.message_id.clone()).collect())
}

/// Finds messages that arrived after crash `n` although `ids[n]` lists them as already delivered.
fn resent<'a>(ids: &[HashSet<String>], deliveries: &'a [Delivery]) -> Vec<&'a str> {
    let mut crashes = 0;
    let mut found = Vec::new();
    for delivery in deliveries {
        crashes += usize::from(delivery.fault_marker().is_some());
        let id = delivery.message_id();
        found.extend(ids[..crashes].iter().any(|ids| ids.contains(id)).then_some(id));
    }
    found
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn retry_survives_relay_and_broker_crashes() -> Result<()> {
        let load = Load { orders: 100, transactions_per_second: Some(40.0), ..Load::default() };
        // The rate limit makes the retry last for several crashes.
        let options = Options { load, ..Options::default() }
            .set("limits.events_per_second", "400")
            .set("quarantine.auto_retry", "false");
        run_scenario("retry under fire", options, async |scenario| {
            scenario.start_under_load().await?;
            let (sql, mut written) = (scenario.env.sql().await?, 0);
            start_retry(scenario, &sql, &mut written).await?;

            let mut random = fastrand::Rng::with_seed(4);
            let mut retried = 0;
            // For each crash, the rows that were already marked as delivered and must not be sent again.
            let mut marked = Vec::new();
            for broker in [false, true, false, true, false] {
                retried += random.usize(30..80);
                wait_retried(scenario, retried).await?;
                write_next(&sql, written + 1, written + ADDED).await?;
                written += ADDED;
                // On a busy machine, the relay can finish the retry while this test waits for a server.
                if scenario.quarantine().await?.undelivered() == 0 {
                    start_retry(scenario, &sql, &mut written).await?;
                }
                let undelivered = scenario.quarantine().await?.undelivered();
                ensure!(undelivered > 0, "the retry finished before the crash");
                marked.push(delivered(scenario).await?);
                println!(
                    "{} dies with {undelivered} rows to come",
                    if broker { "the broker" } else { "the relay" }
                );
                if broker {
                    scenario.env.add_fault_marker().await?;
                    scenario.servers.rabbitmq.sigkill().await?;
                    scenario.relay().wait_reason("broker", LIMIT).await?;
                    scenario.servers.rabbitmq.start_again().await?;
                    scenario.relay().wait_ready(LIMIT).await?;
                } else {
                    scenario.relay().kill().await?;
                    scenario.add_fault_marker_when_inactive().await?;
                    scenario.start_relay().await?;
                }
            }
            eventually("all rows to be delivered", LIMIT, async || {
                Ok((scenario.quarantine().await?.undelivered() == 0).then_some(()))
            })
            .await?;
            let rows = scenario.quarantine().await?.rows().len();
            println!("{rows} of {written} events of the aggregate went through the quarantine");
            let deliveries = scenario.verify().await?;
            let resent = resent(&marked, &deliveries);
            ensure!(resent.is_empty(), "delivered rows were sent again: {resent:?}");
            ensure!(scenario.quarantine().await?.undelivered() == 0, "expected nothing parked again");
            Ok(())
        })
        .await
    }
}
