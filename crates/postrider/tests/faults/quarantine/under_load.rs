//! Poison of every kind among ten thousand good events: it alone goes to the quarantine, with what comes behind it.

use anyhow::{Context as _, Result, ensure};
use testenv::writer::Backlog;

use crate::support::{EXIT_LIMIT, LIMIT, Options, Scenario, TestEvent, run_scenario};

/// Good events come in so many parts, with one poisonous event of each kind behind each.
const PARTS: i64 = 5;

/// One of each kind, each with a good event behind it; returns the ids and why each is put aside, in their order.
async fn write_poison(scenario: &Scenario, part: i64) -> Result<Vec<(String, &'static str)>> {
    let missing = scenario.rig.scope.named("missing");
    let long = format!("{{ \"long\": \"{}\" }}", "x".repeat(140_000));
    let good = TestEvent::new("", 1);
    let kinds = [
        ("null_column", TestEvent { event_type: None, ..good }),
        ("bad_header", TestEvent { headers: Some("{ \"nested\": { \"a\": 1 } }"), ..good }),
        ("message_too_large", TestEvent { payload_bytes: 200_000, ..good }),
        ("header_too_large", TestEvent { headers: Some(&long), ..good }),
        ("channel_closed", TestEvent { exchange: Some(&missing), ..good }),
        ("unrouted", TestEvent { routing_key: Some("nowhere"), ..good }),
    ];
    let mut written = Vec::new();
    for (reason, poison) in kinds {
        let aggregate = format!("{reason} {part}");
        let aggregate = aggregate.as_str();
        written.push((scenario.write_event(&TestEvent { aggregate, ..poison }).await?, reason));
        written.push((scenario.write_event(&TestEvent::new(aggregate, 2)).await?, "follower"));
    }
    Ok(written)
}

#[tokio::test]
async fn poison_among_good_events_is_put_aside_and_nothing_else() -> Result<()> {
    let options = Options { keys: "order.#", ..Options::default() }
        .set("rabbitmq.message_bytes_max", "100000")
        .set("retry.attempts", "3");
    run_scenario("poison", options, async |scenario| {
        let sql = scenario.rig.sql().await?;
        let allow = "alter table postrider.outbox alter event_type drop not null";
        sql.batch_execute(allow).await.context("let an event have no type")?;
        scenario.rig.queue.bind(scenario.rig.name(), "single.#").await?;
        scenario.start_relay().await?;
        let connection = scenario.connections().await?;
        let mut poison = Vec::new();
        for part in 0..PARTS {
            // The last in transactions of many events.
            let [transactions, events] = if part == PARTS - 1 { [20, 100] } else { [500, 4] };
            let good = Backlog { transactions, events, orders: 200, ..Backlog::default() };
            scenario.rig.write_backlog(&good).await?;
            poison.extend(write_poison(scenario, part).await?);
        }
        let enough = poison.len();
        let found = scenario
            .wait_quarantine("all poison in quarantine", |found| found.rows().len() >= enough)
            .await?;
        for (id, reason) in &poison {
            let row = found.of(id).with_context(|| format!("find the row of {reason} {id}"))?;
            ensure!(row.reason == *reason, "find it put aside as {reason}: {row:?}");
        }
        let ids: Vec<_> = poison.iter().map(|(id, _)| id.as_str()).collect();
        // Neither loss nor copy is forgiven, and the slot gets to the end of the log.
        let (verdict, _) = scenario.run_oracle(&ids, LIMIT).await?;
        verdict.expect_clean()?;
        ensure!(
            verdict.delivered == 10_000 && verdict.duplicates == 0,
            "find the good ones once:\n{verdict}"
        );
        ensure!(connection.len() == 1 && scenario.connections().await? == connection, "keep the connection");
        scenario.relay().wait_ready(LIMIT).await?;
        scenario.stop_relay(EXIT_LIMIT).await
    })
    .await
}
