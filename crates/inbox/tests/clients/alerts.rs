//! Every loop raises the shipped inbox alerts and fills the dashboard, through real exporters and one Prometheus.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use testenv::consumer::Message;
use testenv::{Exporter, Prometheus, eventually};
use tokio::time::sleep;

use crate::env::{PASSWORD, TestEnv, aggregate, message, typed};
use crate::loops::{Loop, Subject};
use crate::modes::Mode;

const DIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../postrider/dist");
const MONITORING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/monitoring.md");
/// The slowest alert needs 30 seconds without a failed scrape.
const LIMIT: Duration = Duration::from_secs(180);

/// The part of Prometheus that watches one loop.
struct Watcher<'a> {
    prometheus: &'a Prometheus,
    namespace: &'a str,
    /// The number of the driver's target. The next one is the exporter's.
    target: usize,
}

impl Watcher<'_> {
    async fn has_value(&self, expression: &str) -> Result<bool> {
        let series = self.prometheus.query(expression).await?;
        Ok(series.iter().any(|one| one["metric"]["namespace"] == self.namespace && one["value"][1] != "NaN"))
    }

    async fn wait_value(&self, expression: &str) -> Result<()> {
        eventually(expression, LIMIT, async || Ok(self.has_value(expression).await?.then_some(()))).await
    }

    async fn wait_alert(&self, name: &str) -> Result<()> {
        self.wait_value(&has_fired(name)).await
    }

    async fn expect_dashboard(&self) -> Result<()> {
        let dashboard = std::fs::read_to_string(format!("{DIST}/grafana/postrider.json"))?;
        let queries = dashboard.lines().filter_map(|line| line.trim().strip_prefix("\"expr\": \""));
        let queries: BTreeSet<_> = queries.filter(|query| query.contains("postrider_inbox_")).collect();
        ensure!(queries.len() > 10, "find the dashboard's queries: {queries:?}");
        for query in queries {
            let query = query.trim_end_matches(['"', ',']);
            self.wait_value(&query.replace("$__rate_interval", "1h").replace("$__interval", "1h")).await?;
        }
        // The default buckets of OpenTelemetry are meant for milliseconds, and start at 0 and 5.
        self.wait_value("postrider_inbox_handler_seconds_bucket{le=~'0[.]0+[1-9].*'}").await
    }
}

/// An expression that has a value once the alert `PostriderInbox<name>` has fired.
fn has_fired(name: &str) -> String {
    format!("count_over_time(ALERTS{{alertname='PostriderInbox{name}', alertstate='firing'}}[1h])")
}

/// Causes duplicates and retries until both alerts have fired, and returns the number of duplicates. The alerts need a
/// sustained rate, which a single burst does not show if a scrape is late.
async fn sustain_duplicates_and_retries(env: &TestEnv, watcher: &Watcher<'_>) -> Result<u32> {
    const HASTEN: &str = "update postrider.inbox_deferred set due_at = clock_timestamp() where number in (
        select number from postrider.inbox_deferred where state = 'retrying' and running is null for update skip locked)";
    let (started, mut duplicates) = (Instant::now(), 0);
    while !(watcher.has_value(&has_fired("Duplicates")).await?
        && watcher.has_value(&has_fired("Retries")).await?)
    {
        ensure!(started.elapsed() < LIMIT, "raise the alerts for duplicates and retries within {LIMIT:?}");
        env.send((0..25).map(|_| message("E-1"))).await?;
        duplicates += 25;
        env.execute(HASTEN).await?;
        sleep(Duration::from_secs(3)).await;
    }
    Ok(duplicates)
}

/// Starts the PostgreSQL exporter with the grants that the manual lists.
async fn start_exporter(env: &TestEnv, listen: &str) -> Result<Exporter> {
    let manual = std::fs::read_to_string(MONITORING)?;
    let grants =
        manual.split("```").find_map(|block| block.strip_prefix("sql\n")).context("find the grants")?;
    let role = env.scope.named("exporter");
    env.execute(&format!(
        "create role {role} login password '{PASSWORD}'; {}",
        grants.replace("exporter", &role)
    ))
    .await?;
    let queries = Path::new(DIST).join("prometheus/inbox.queries.yml");
    Exporter::start(&env.scope.postgres_url(&role, PASSWORD), &queries, listen)
}

async fn raise_alerts(kind: Loop, watcher: &Watcher<'_>) -> Result<()> {
    let env = TestEnv::new().await?;
    let subject = Subject { kind, mode: Mode::SINGLE };
    env.execute("insert into postrider.inbox_limit (consumer, messages) values ('report-worker', 40)")
        .await?;
    let _exporter = start_exporter(&env, &watcher.prometheus.target(watcher.target + 1)).await?;

    // A loop leaves no failed row, but an application that makes its own claims can.
    env.execute("select postrider.inbox_record_failure('report-worker', 'own', 'out of stock')").await?;

    let address = watcher.prometheus.target(watcher.target);
    let (_, port) = address.rsplit_once(':').context("find the port")?;
    let consumer =
        subject.start_with(&env, |it| it.variable = Some(("METRICS_PORT", port.to_owned()))).await?;
    watcher.wait_value("postrider_inbox_duplicates_total == 0").await?;
    let own = |id: &str, kind| Message { headers: aggregate(id), ..typed(id, kind) };
    let failing = (0..25).map(|number| own(&format!("F-{number}"), "fail"));
    env.send(failing.chain([own("P", "poison"), message("E-1")])).await?;
    let duplicates = format!("duplicates_total == {}", sustain_duplicates_and_retries(&env, watcher).await?);
    for alert in ["Stopped", "NearlyFull"] {
        watcher.wait_alert(alert).await?;
    }
    for fact in [duplicates.as_str(), "deferred_total == 26", "stopped_total == 1"] {
        watcher.wait_value(&format!("postrider_inbox_{fact}")).await?;
    }
    watcher.expect_dashboard().await?;

    env.execute(
        "update postrider.inbox_deferred set deferred_at = now() - interval '16 min' where message_id = 'P'",
    )
    .await?;
    // Every handler waits for this lock.
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock table handled").await?;
    env.send([own("H", "placed")]).await?;
    watcher.wait_value("postrider_inbox_deferred_oldest_seconds > 900").await?;
    watcher.wait_alert("Overdue").await?;
    watcher.wait_alert("HandlerHangs").await?;
    blocker.batch_execute("rollback").await?;

    consumer.stop().await?;
    env.execute("select postrider.inbox_retry(min(number)) from postrider.inbox_deferred").await?;
    watcher.wait_value("postrider_inbox_deferred_overdue_seconds > 5").await?;
    watcher.wait_alert("Failed").await?;

    // An inbox of 0.3.0 has no such table.
    env.execute("drop table postrider.inbox_deferred cascade").await?;
    watcher
        .wait_value("postrider_inbox_open_messages unless on (namespace) postrider_inbox_deferred_messages")
        .await
}

#[tokio::test]
async fn every_loop_raises_the_inbox_alerts() -> Result<()> {
    let loops = Loop::selected()?;
    let names: Vec<_> = loops.iter().map(|kind| format!("{kind:?}")).collect();
    let namespaces: Vec<_> = names.iter().flat_map(|name| [name.as_str(); 2]).collect();
    let rules = Path::new(DIST).join("prometheus/postrider.rules.yml");
    let prometheus = &Prometheus::with_namespaces(&rules, &namespaces).await?;
    let runs = loops.iter().zip(&names).enumerate().map(async |(number, (kind, namespace))| {
        let watcher = Watcher { prometheus, namespace, target: 2 * number };
        raise_alerts(*kind, &watcher).await.err().map(|error| format!("{namespace}: {error:#}"))
    });
    let failures: Vec<_> = join_all(runs).await.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
