//! `cargo xtask bench --commands`: measures the CPU time and the peak memory of each command that reads events.
//!
//! The same events pass through all states: scheduled, quarantined, parked, replayed, deferred, recovered and deleted.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Queue, QueueKind};
use testenv::relay::{Measured, Program, Usage};
use testenv::{Sql, eventually};
use tokio::time::{sleep, timeout};
use xtask::digits::thousands;

use super::env::{BenchEnv, EXCHANGE};

const LIMIT: Duration = Duration::from_mins(30);
const MEMORY_MAX: u64 = 256 << 20;
const NAME: &str = "commands";

/// The title, the number of events and the size of each. Every case is run again with ten times the number and the size.
const CASES: [(&str, u32, u32); 2] = [("small", 1000, 300), ("large", 2, 1_600_000)];

/// Prints a table of the selected cases. Fails if a command has needed more than [`MEMORY_MAX`].
pub(super) async fn measure(env: &BenchEnv, selects: impl Fn(&str) -> bool) -> Result<()> {
    let (mut titles, mut columns, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (_, events, bytes) in CASES.into_iter().filter(|case| selects(case.0)) {
        for (events, bytes) in [(events, bytes), (events * 10, bytes * 10)] {
            let title = format!("{} × {} bytes", thousands(events), thousands(bytes));
            println!("\n{title}");
            columns.push(
                timeout(LIMIT, Box::pin(run_case(env, events, bytes, &mut failures)))
                    .await
                    .context("run the commands in time")??,
            );
            titles.push(title);
        }
    }
    println!("\n| Command | {} |\n| --- |{}", titles.join(" | "), " --- |".repeat(titles.len()));
    for (at, (command, _)) in
        columns.first().context("select a case: --only takes small or large")?.iter().enumerate()
    {
        let cells: Vec<_> = columns.iter().map(|column| cell(column[at].1)).collect();
        println!("| `{command}` | {} |", cells.join(" | "));
    }
    ensure!(failures.is_empty(), "run the commands: {}", failures.join("\n"));
    Ok(())
}

fn cell(usage: Usage) -> String {
    format!("{:.2} s, {} MiB", usage.cpu.as_secs_f64(), usage.peak_rss_bytes >> 20)
}

struct Run {
    program: Program,
    sql: Sql,
    events: u32,
    bytes: u32,
    results: Vec<(&'static str, Usage)>,
    failures: Vec<String>,
}

async fn run_case(
    env: &BenchEnv,
    events: u32,
    bytes: u32,
    failures: &mut Vec<String>,
) -> Result<Vec<(&'static str, Usage)>> {
    let sql = env.database(NAME).await?;
    // The relay quarantines unroutable events at once, and leaves them there.
    let program = env.relay(NAME, NAME).await?.set("retry.attempts", "1");
    let program = program.set("quarantine.burst_events", "1000000").set("quarantine.auto_retry", "false");
    program.expect(&["init", "--inbox"]).await?;
    let mut relay = program.run()?;
    relay.wait_ready(LIMIT).await?;
    let program = program.set("http.listen", relay.http_address().await?);
    let mut run = Run { program, sql, events, bytes, results: Vec::new(), failures: Vec::new() };
    run.stored_events().await?;

    let url = env.broker_url();
    let parked = Queue::bound(&url, "commands.parked", QueueKind::Quorum, EXCHANGE).await?;
    let work = Queue::declare(&url, NAME, QueueKind::Classic, &[]).await?;
    run.command("quarantine retry --remap", "--all --wait 1800", 0).await?;
    run.parked_messages().await?;
    run.tail_and_replay(&parked).await?;
    relay.terminate(LIMIT).await?;
    run.inbox().await?;
    run.recover_and_delete().await?;
    for queue in [parked, work] {
        queue.delete().await?;
    }
    drop(run.sql);
    env.remove(NAME).await?;
    failures.extend(run.failures);
    Ok(run.results)
}

impl Run {
    /// Measures a command, which must exit with `code`. The table does not show the `options`.
    async fn command(&mut self, command: &'static str, options: &str, code: i32) -> Result<()> {
        let arguments: Vec<_> = command.split(' ').chain(options.split_whitespace()).collect();
        let measured = self.program.measure(&arguments, pending()).await?;
        self.record(command, &measured, code);
        Ok(())
    }

    fn record(&mut self, command: &'static str, measured: &Measured, code: i32) {
        println!("{command:<28}{}, {} bytes printed", cell(measured.usage), measured.printed);
        if measured.code != Some(code) {
            self.failures.push(format!("{command} has exited with {:?}: {}", measured.code, measured.stderr));
        }
        if measured.usage.peak_rss_bytes > MEMORY_MAX {
            self.failures.push(format!("{command} has needed more than {} MiB", MEMORY_MAX >> 20));
        }
        self.results.push((command, measured.usage));
    }

    async fn execute(&self, statements: &str) -> Result<()> {
        self.sql.batch_execute(statements).await.with_context(|| format!("run {statements}"))
    }

    async fn wait_stored(&self, state: &str) -> Result<()> {
        let count = "select count(*) from postrider.quarantine where state = $1";
        eventually(format!("the events to be {state}"), LIMIT, async || {
            let stored: i64 = self.sql.query_one(count, &[&state]).await?.get(0);
            Ok((stored == i64::from(self.events)).then_some(()))
        })
        .await
    }

    /// Schedules the events, and then sends them while no queue is bound.
    async fn stored_events(&mut self) -> Result<()> {
        let (events, bytes) = (self.events, self.bytes);
        self.execute(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, due_at)
             select 'order', n, 'placed', to_json(lpad(n::text, {bytes} - 2, '0')), now() + interval '1 day'
             from generate_series(1, {events}) n;
             create table own as select id, aggregate_id, event_type, payload::text, occurred_at from postrider.outbox"
        ))
        .await?;
        self.wait_stored("scheduled").await?;
        self.execute("analyze").await?;
        let all = format!("--json --limit {events}");
        self.command("doctor", "", 0).await?;
        self.command("status", "", 0).await?;
        self.command("config --from-table", "own", 0).await?;
        self.command("preview --payload", &all, 0).await?;
        self.command("find --payload", &format!("--since 1h {all}"), 0).await?;
        self.command("scheduled list", &all, 0).await?;
        self.command("scheduled remap", "--all", 0).await?;
        self.command("scheduled send", "--all --wait 1800", 1).await?;
        self.wait_stored("parked").await?;
        self.command("quarantine list", &all, 0).await?;
        self.command("quarantine show --payload", &all, 0).await
    }

    /// Reading a quorum queue copies all of its messages, whatever the limit.
    async fn parked_messages(&mut self) -> Result<()> {
        self.command("parked list", "--queue commands.parked", 0).await?;
        self.command("parked show --payload", "--queue commands.parked --json", 0).await?;
        self.command("parked retry", "--queue commands.parked --all --to-queue commands", 0).await?;
        self.command("parked discard", "--queue commands --all --unmarked --yes", 0).await
    }

    /// Writes the events again, without a due time.
    async fn write(&self, aggregate: &str) -> Result<()> {
        self.execute(&format!(
            "delete from postrider.outbox;
             insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             select 'order', {aggregate}, event_type, payload::json from own"
        ))
        .await
    }

    /// `tail` prints those of the events that it can keep up with.
    async fn tail_and_replay(&mut self, queue: &Queue) -> Result<()> {
        let deliver = async {
            sleep(Duration::from_secs(1)).await;
            self.write("aggregate_id").await?;
            let is_delivered = async || Ok((queue.depth().await? >= self.events).then_some(()));
            eventually("the events to be delivered", LIMIT, is_delivered).await?;
            sleep(Duration::from_secs(1)).await;
            Ok(())
        };
        let measured = self.program.measure(&["tail", "--payload", "--json"], deliver).await?;
        self.record("tail --payload", &measured, 0);
        self.command("replay", "--type placed --wait 1800", 0).await
    }

    async fn inbox(&mut self) -> Result<()> {
        self.execute(
            "select postrider.inbox_defer('bench', id::text, convert_to(payload::text, 'UTF8'), '{}', '1 day', 'failed', 'an error',
               aggregate => 'order/' || aggregate_id) from postrider.outbox",
        )
        .await?;
        self.command("verify", "--consumer bench --bind order.* --until now", 0).await?;
        self.command("inbox list", &format!("--limit {}", self.events), 0).await?;
        self.command("inbox show --payload", "--consumer bench --all --json", 0).await?;
        self.command("inbox retry", "--consumer bench --all", 0).await?;
        self.command("inbox discard", "--consumer bench --all --yes", 0).await
    }

    async fn recover_and_delete(&mut self) -> Result<()> {
        self.command("prune", "--older-than 1s --yes", 0).await?;
        self.write("'lost'").await?;
        self.command("slot drop", "--yes", 0).await?;
        // It sends the rows, but keeps the gap open because others have been deleted.
        self.command("recover", "", 1).await?;
        self.command("erase", "--aggregate order/lost --yes", 0).await
    }
}
