//! `cargo xtask bench --timers`: measures what postponing timers costs, how it delays other timers, and what it leaves
//! in the database.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use testenv::consumer::{Consumer, QueueKind};
use testenv::{Sql, eventually};
use tokio::time::sleep;
use xtask::digits::thousands;

use super::env::BenchEnv;
use super::quantile::Latency;

const DATABASE: &str = "timers";
const LIMIT: Duration = Duration::from_secs(600);

/// The title of each case, and its number of timers.
const CASES: [(&str, u32); 2] = [("one timer", 1), ("many timers", 1000)];

/// After this many postponements, the application sets another timer and deletes its outbox rows.
const ROUND: u32 = 100;

const POSTPONE: &str = "select postrider.schedule('cart', $1, 'abandoned', '{}', now() + interval '1 hour')";

const OTHER_TIMER: &str = "
select postrider.schedule('order', gen_random_uuid()::text, 'reminder', '{}', due_at)::text, due_at
from (select now() + interval '1 second') t (due_at)";

const ROWS: &str = "
select (select count(*) from postrider.cancellation), (select count(*) from postrider.timer),
  (select count(*) from postrider.quarantine)";

/// Measures each selected case once for each number of postponements.
pub(super) async fn measure(env: &BenchEnv, sizes: &[u32], selects: impl Fn(&str) -> bool) -> Result<()> {
    for (title, timers) in CASES.into_iter().filter(|case| selects(case.0)) {
        for &calls in sizes {
            println!("\n{title}: {} postponements", thousands(calls));
            let sql = env.database(DATABASE).await?;
            let queue = env.queue(QueueKind::Quorum).await?;
            let mut relay = env.relay(DATABASE, DATABASE).await?.run()?;
            relay.wait_ready(LIMIT).await?;
            let consumer = Consumer::start(&queue).await?;
            let others = postpone(&sql, timers, calls).await?;
            consumer.wait_distinct(others.len(), LIMIT).await?;
            print_lateness(&consumer, &others)?;
            wait_for_cleanup(&sql, timers).await?;
            relay.kill().await?;
            drop((consumer, sql));
            queue.delete().await?;
            env.remove(DATABASE).await?;
        }
    }
    Ok(())
}

/// Postpones the timers in turn, one per transaction. Returns the ids and due times of the other timers.
async fn postpone(sql: &Sql, timers: u32, calls: u32) -> Result<HashMap<String, SystemTime>> {
    let statement = sql.prepare(POSTPONE).await.context("prepare the call")?;
    let (mut took, mut others) = (Vec::new(), HashMap::new());
    for call in 1..=calls {
        let began = Instant::now();
        sql.execute(&statement, &[&(call % timers).to_string()]).await.context("postpone a timer")?;
        took.push(began.elapsed());
        if call % ROUND == 0 || call == calls {
            let other = sql.query_one(OTHER_TIMER, &[]).await.context("set another timer")?;
            others.insert(other.get(0), other.get(1));
            sql.batch_execute("delete from postrider.outbox").await.context("delete the outbox rows")?;
        }
    }
    let last = took.split_off(took.len() / 10 * 9);
    for (name, samples) in [("call, first nine tenths", took), ("call, last tenth", last)] {
        let Latency { p50, p99, .. } = Latency::of(samples)?;
        println!("{name:<36}p50 {p50:.2} ms, p99 {p99:.2} ms");
    }
    Ok(others)
}

/// Fails if an event is early, or if a postponed one was sent.
fn print_lateness(consumer: &Consumer, others: &HashMap<String, SystemTime>) -> Result<()> {
    let mut late = Vec::new();
    for delivery in consumer.since(0) {
        let due = others.get(delivery.message_id()).context("verify that no postponed event is sent")?;
        late.push(delivery.arrived_at.duration_since(*due).context("verify that no event is early")?);
    }
    let max = late.iter().max().copied().unwrap_or_default();
    let Latency { p50, .. } = Latency::of(late)?;
    println!("{:<36}p50 {p50:.1} ms, max {} ms", "lateness of other timers", max.as_millis());
    Ok(())
}

/// Waits until only the records of the pending timers are left.
async fn wait_for_cleanup(sql: &Sql, timers: u32) -> Result<()> {
    let rows = async || {
        let row = sql.query_one(ROWS, &[]).await.context("count the rows")?;
        anyhow::Ok([0, 1, 2].map(|column| row.get::<_, i64>(column)))
    };
    let print = |name: &str, [cancellations, timers, stored]: [i64; 3]| {
        println!("{name:<36}{cancellations} cancellations, {timers} timers, {stored} stored events");
    };
    print("rows after the last call", rows().await?);
    let began = Instant::now();
    let left = eventually("the relay to delete the old records", LIMIT, async || {
        sleep(Duration::from_secs(1)).await;
        let left = rows().await?;
        Ok(left.iter().all(|rows| *rows <= timers.into()).then_some(left))
    })
    .await?;
    print(&format!("rows {} s later", began.elapsed().as_secs()), left);
    Ok(())
}
