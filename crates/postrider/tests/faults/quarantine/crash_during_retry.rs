//! A quarantine retry keeps the order and loses nothing when the relay and the broker crash.

use std::collections::HashSet;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Delivery;
use testenv::oracle::{Quarantine, State};
use testenv::writer::Load;
use testenv::{Sql, eventually};

use crate::support::{LIMIT, Options, Scenario, TestEvent, run_scenario};

/// The number of the aggregate's events when the retry starts. [`ALL`] is the number at the end.
const PARKED: i64 = 400;
const ALL: i64 = 600;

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
        crashes += usize::from(delivery.mark().is_some());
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
        // The rate limit makes the retry last through all crashes.
        let options = Options { load, ..Options::default() }.set("limits.events_per_second", "400");
        run_scenario("retry under fire", options, async |scenario| {
            scenario.start_under_load().await?;
            let late = scenario.env.scope.named("late");
            scenario.write_event(&TestEvent { exchange: Some(&late), ..TestEvent::new("a", 1) }).await?;
            let sql = scenario.env.sql().await?;
            write_next(&sql, 2, PARKED).await?;
            let all = usize::try_from(PARKED)?;
            scenario.wait_quarantine("the aggregate to be parked", |found| found.rows().len() >= all).await?;
            scenario.env.queue.bind(&late, "#").await?;
            scenario.servers.rabbitmq.remember_queues().await?;
            scenario.retry().await?;

            let mut random = fastrand::Rng::with_seed(4);
            let mut retried = 0;
            // For each crash, the rows that were already marked as delivered and must not be sent again.
            let mut marked = Vec::new();
            for (number, broker) in [false, true, false, true, false].into_iter().enumerate() {
                retried += random.usize(30..80);
                wait_retried(scenario, retried).await?;
                let from = PARKED + 1 + 40 * i64::try_from(number)?;
                write_next(&sql, from, from + 39).await?;
                let undelivered = scenario.quarantine().await?.undelivered();
                ensure!(undelivered > 0, "the retry finished before the crash");
                marked.push(delivered(scenario).await?);
                println!(
                    "{} dies with {undelivered} rows to come",
                    if broker { "the broker" } else { "the relay" }
                );
                if broker {
                    scenario.env.mark().await?;
                    scenario.servers.rabbitmq.sigkill().await?;
                    scenario.relay().wait_reason("broker", LIMIT).await?;
                    scenario.servers.rabbitmq.start_again().await?;
                    scenario.relay().wait_ready(LIMIT).await?;
                } else {
                    scenario.relay().kill().await?;
                    scenario.mark_when_inactive().await?;
                    scenario.start_relay().await?;
                }
            }
            eventually("all rows to be delivered", LIMIT, async || {
                Ok((scenario.quarantine().await?.undelivered() == 0).then_some(()))
            })
            .await?;
            let rows = scenario.quarantine().await?.rows().len();
            println!("{rows} of {ALL} events of the aggregate went through the quarantine");
            let deliveries = scenario.verify().await?;
            let resent = resent(&marked, &deliveries);
            ensure!(resent.is_empty(), "delivered rows were sent again: {resent:?}");
            ensure!(scenario.quarantine().await?.undelivered() == 0, "expected nothing parked again");
            Ok(())
        })
        .await
    }
}
