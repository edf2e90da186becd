//! Among thousands of valid events, only the undeliverable ones and their followers are quarantined.

use anyhow::{Context as _, Result, ensure};
use testenv::writer::Backlog;

use crate::support::{EXIT_LIMIT, LIMIT, Options, Scenario, TestEvent, run_scenario, size};

/// The valid events of a batch. Each batch is followed by one undeliverable event of every kind.
const BATCH: usize = 2000;

/// Writes one undeliverable event of each kind with a follower. Returns the ids and expected reasons.
async fn write_poison(scenario: &Scenario, part: i64) -> Result<Vec<(String, &'static str)>> {
    let missing = scenario.env.scope.named("missing");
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
async fn only_undeliverable_events_and_followers_are_quarantined() -> Result<()> {
    let options = Options { keys: "order.#", ..Options::default() }
        .set("rabbitmq.message_bytes_max", "100000")
        .set("retry.attempts", "3");
    run_scenario("poison", options, async |scenario| {
        let sql = scenario.env.sql().await?;
        let allow = "alter table postrider.outbox alter event_type drop not null";
        sql.batch_execute(allow).await.context("let an event have no type")?;
        scenario.env.queue.bind(scenario.env.name(), "single.#").await?;
        scenario.start_relay().await?;
        let connection = scenario.connections().await?;
        let mut poison = Vec::new();
        let parts = i64::from(size(2, 5));
        for part in 0..parts {
            // The last batch uses large transactions.
            let [transactions, events] = if part == parts - 1 { [20, 100] } else { [500, 4] };
            let good = Backlog { transactions, events, orders: 200, ..Backlog::default() };
            scenario.env.write_backlog(&good).await?;
            poison.extend(write_poison(scenario, part).await?);
        }
        let enough = poison.len();
        let found = scenario
            .wait_quarantine("all poison in quarantine", |found| found.rows().len() >= enough)
            .await?;
        for (id, reason) in &poison {
            let row = found.of(id).with_context(|| format!("find the row of {reason} {id}"))?;
            ensure!(row.reason == *reason, "expected the reason {reason}: {row:?}");
        }
        let ids: Vec<_> = poison.iter().map(|(id, _)| id.as_str()).collect();
        let (verdict, _) = scenario.run_oracle(&ids, LIMIT).await?;
        verdict.expect_clean()?;
        ensure!(
            verdict.delivered == BATCH * usize::try_from(parts)? && verdict.duplicates == 0,
            "expected each valid event once:\n{verdict}"
        );
        ensure!(
            connection.len() == 1 && scenario.connections().await? == connection,
            "the relay reconnected to the broker"
        );
        scenario.relay().wait_ready(LIMIT).await?;
        scenario.stop_relay(EXIT_LIMIT).await
    })
    .await
}
