//! `cargo xtask bench --verify`: measures the time and the memory of `postrider verify`.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testenv::relay::{Program, Usage};
use tokio::time::{sleep, timeout};
use xtask::digits::thousands;

use super::env::BenchEnv;

const LIMIT: Duration = Duration::from_secs(3600);
const ARGUMENTS: [&str; 8] =
    ["verify", "--consumer", "bench", "--bind", "order.*", "--until", "now", "--json"];

/// The title of each case, and the condition on `aggregate_seq` for its missing events. Each includes the one before.
const CASES: [(&str, &str); 3] = [
    ("none missing", "false"),
    ("one in 1,000 missing", "aggregate_seq % 1000 = 0"),
    ("all missing", "true"),
];

/// Measures each selected case once for each number of events.
pub(super) async fn measure(env: &BenchEnv, sizes: &[u32], selects: impl Fn(&str) -> bool) -> Result<()> {
    for &events in sizes {
        println!("\n{} events of 300 bytes", thousands(events));
        let sql = env.database("verify").await?;
        let program = env.relay("verify", "verify").await?;
        program.expect(&["init", "--inbox"]).await?;
        sql.batch_execute(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
             select 'order', n % 10000, 'placed', to_json(lpad(n::text, 298, '0')), n from generate_series(1, {events}) n;
             insert into postrider.inbox (consumer, message_id, content_sha256, status, completed_at)
             select 'bench', id, sha256(''), 'completed', clock_timestamp() from postrider.outbox;
             select postrider.inbox_claim('bench', 'an event that has been pruned from the outbox')"
        ))
        .await
        .context("write the events")?;
        // An event that the inbox lacks counts as missing only if the relay is past it.
        program.expect(&["slot", "advance", "--to", "end", "--yes"]).await?;
        let mut missing = 0;
        for (title, condition) in CASES.into_iter().filter(|case| selects(case.0)) {
            let delete = format!(
                "delete from postrider.inbox where message_id in (select id::text from postrider.outbox where {condition})"
            );
            missing += sql.execute(&delete, &[]).await.context("delete rows of the inbox")?;
            sql.batch_execute("vacuum (analyze)").await.context("vacuum")?;
            let (report, took, usage) = timeout(LIMIT, run(&program)).await.context("verify in time")??;
            let counts = [&report["handled"], &report["missing"]];
            ensure!(counts == [u64::from(events) - missing, missing], "count the events: {counts:?}");
            let (seconds, mebibytes) = (took.as_secs_f64(), usage.peak_rss_bytes >> 20);
            let [all_us, own_us] = [took, usage.cpu].map(|time| time.as_secs_f64() * 1e6 / f64::from(events));
            println!(
                "{title:<24}{seconds:.1} s, {mebibytes} MiB, {all_us:.0} µs per event, {own_us:.0} of them the command's CPU time"
            );
        }
        drop(sql);
        env.remove("verify").await?;
    }
    Ok(())
}

/// Returns the command's report, its duration and its usage shortly before it ended.
async fn run(program: &Program) -> Result<(Value, Duration, Usage)> {
    let mut command = tokio::process::Command::from(program.command(&ARGUMENTS));
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let began = Instant::now();
    let child = command.spawn().context("start postrider verify")?;
    let (pid, mut usage) = (child.id().context("find the process")?, None);
    let mut ended = std::pin::pin!(child.wait_with_output());
    let output = loop {
        tokio::select! {
            output = &mut ended => break output.context("run postrider verify")?,
            () = sleep(Duration::from_millis(10)) => {
                usage = Usage::of(pid).ok().or(usage);
            }
        }
    };
    let report = serde_json::from_slice(&output.stdout);
    let report =
        report.with_context(|| format!("read the report: {}", String::from_utf8_lossy(&output.stderr)))?;
    Ok((report, began.elapsed(), usage.context("read the usage of the process")?))
}
