//! The consumer exports its counters through the `metrics` crate, under the documented names.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::fixture::{TestEnv, TestHandler, message, sequenced};

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/inbox-libraries.md");

#[tokio::test]
async fn metrics_match_the_counts_and_the_documentation() -> Result<()> {
    let mut env = TestEnv::new("loop metrics").await?;
    env.settings.check_sequence = true;
    let mut other = message("E-1", "good");
    other.body = b"another body".to_vec();
    env.publish(vec![
        message("E-1", "good"),
        message("E-1", "good"),
        message("E-2", "unique"),
        sequenced("o", 2, "good"),
    ])
    .await?;
    let mut stale = sequenced("o", 1, "good");
    stale.properties.message_id = Some("late".to_owned());

    let recorder = PrometheusBuilder::new().set_buckets(&[1.0])?.build_recorder();
    let running = metrics::with_local_recorder(&recorder, || env.run_without_retries(TestHandler::default()));
    let zero = recorder.handle().render();
    running.wait("the first four", |counts| counts.stopped == 1 && counts.handled == 2).await?;
    env.publish(vec![other, stale, sequenced("o", 4, "good")]).await?;
    running.wait("an early and a stale one", |counts| counts.stale == 1 && counts.stopped == 3).await?;
    let while_running = recorder.handle().render();
    running.stop().await?;

    let page = recorder.handle().render();
    let labels = format!("{{consumer=\"worker\",queue=\"{}\"}}", env.queue.name());
    for (name, expected) in [
        ("handled_total", 2),
        ("duplicates_total", 1),
        ("mismatches_total", 1),
        ("early_total", 1),
        ("stale_total", 1),
        ("retries_total", 0),
        ("deferred_total", 3),
        ("stopped_total", 3),
        ("unique_violations_total", 1),
        ("in_progress", 0),
        ("connected", 0),
        ("handler_seconds_count", 3),
    ] {
        let line = format!("postrider_inbox_{name}{labels} {expected}");
        assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
    }
    assert!(while_running.contains(&format!("postrider_inbox_connected{labels} 1\n")), "{while_running}");
    // Counters must exist from the start, or `rate()` would miss the first increase.
    assert!(zero.contains(&format!("postrider_inbox_stopped_total{labels} 0")), "{zero}");
    assert_eq!(rows_of_the_manual()?, rows(&page), "the documented metrics are out of date");
    Ok(())
}

/// Formats the exported metrics as rows of the table in the documentation.
fn rows(page: &str) -> BTreeSet<String> {
    let mut help = "";
    let mut rows = BTreeSet::new();
    for line in page.lines() {
        if let Some(text) = line.strip_prefix("# HELP ") {
            help = text.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|text| text.split_once(' '))
        {
            rows.insert(format!("| `{name}` | {kind} | {help} |"));
        }
    }
    rows
}

fn rows_of_the_manual() -> Result<BTreeSet<String>> {
    let manual = std::fs::read_to_string(MANUAL).context("read the manual")?;
    Ok(manual.lines().filter(|line| line.starts_with("| `postrider_inbox_")).map(str::to_owned).collect())
}
