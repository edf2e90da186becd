//! The slot must not pass events that the server omits after a publication changes under load.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testenv::consumer::Consumer;
use testenv::oracle::judge;

use crate::support::{LIMIT, Options, run_scenario};

/// A generous limit: the relay checks the publication every second.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// Changes to the publication, whose name replaces `{p}`.
const CHANGES: [(&str, &str); 4] = [
    ("dropped", "drop publication {p}"),
    ("without the table", "alter publication {p} drop table postrider.outbox"),
    ("without inserts", "alter publication {p} set (publish = 'update')"),
    (
        "with a filter",
        "alter publication {p} set table postrider.command, postrider.outbox where (event_type = 'paid')",
    ),
];

mod versioned {
    mod extended {
        use super::super::*;

        #[tokio::test]
        async fn publication_change_under_load_stops_the_relay() -> Result<()> {
            for (what, change) in CHANGES {
                run_scenario(&format!("publication {what}"), Options::default(), async |scenario| {
                    scenario.watch_commits().await?;
                    scenario.start_under_load().await?;
                    let change = change.replace("{p}", scenario.env.name());
                    scenario.env.sql().await?.batch_execute(&change).await?;
                    let changed = Instant::now();
                    let mut writer = scenario.writer.take().expect("the writer is running");
                    writer.wait_events(100, LIMIT).await?;
                    let exit = scenario.relay().wait_exit(STOP_LIMIT).await?;
                    println!("{what}: {exit} after {:.1?}", changed.elapsed());
                    ensure!(exit.code() == Some(1), "expected exit code 1: {exit}");
                    let publication = format!("publication {}", scenario.env.name());
                    let log = scenario.relay().log_text();
                    ensure!(
                        log.contains(&publication) && log.contains("cure: "),
                        "the log lacks the publication or the fix"
                    );
                    writer.stop().await?;

                    let consumer = Consumer::start(&scenario.env.queue).await?;
                    consumer.wait_quiet(Duration::from_millis(500), LIMIT).await?;
                    let slot = scenario.env.slot().await?;
                    scenario.ensure_nothing_passed(&slot, &consumer).await?;
                    let verdict = judge(&scenario.env.truth().await?, &consumer.stop().await?, &[]);
                    ensure!(!verdict.lost.is_empty(), "the change hid no events");
                    // Positions are not checked, because a row filter changes the indexes within a transaction.
                    let correct = verdict.ghosts.is_empty()
                        && verdict.out_of_order.is_empty()
                        && verdict.duplicates == 0;
                    ensure!(correct && verdict.delivered > 0, "unexpected deliveries:\n{verdict}");
                    Ok(())
                })
                .await?;
            }
            Ok(())
        }
    }
}
