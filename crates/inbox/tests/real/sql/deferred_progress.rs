//! The part of the model of `sql/inbox_deferred.sql` that checks progress. It counts steps instead of measuring time.
//!
//! A step is one transaction of the worker for deliveries and one of the worker for retries. A batch of deliveries takes
//! one step, storing a delivery takes two, and a retry takes three.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Context as _, Result, bail, ensure};
use fastrand::Rng;
use testenv::Sql;

use super::deferred::{database, text};

const PREFETCH: usize = 32;
/// For how many steps a delivery is left alone after the result `hold`.
const HOLD_STEPS: usize = 8;
/// Ends the pauses after failures, and the time for which a taken message is reserved.
const HASTEN: &str = "update inbox_deferred set due_at = clock_timestamp() where due_at > clock_timestamp()";

#[derive(Clone, Copy)]
struct Delivery {
    id: usize,
    aggregate: usize,
    held_until: usize,
}

/// How the handler ends.
#[derive(Clone, Copy, PartialEq)]
enum End {
    Succeeds,
    Fails,
    TimesOut,
    IsKilled,
}

struct Consumer {
    sql: Sql,
    queue: VecDeque<Delivery>,
    published: usize,
    handled: usize,
    /// The last handled message of each aggregate.
    latest: BTreeMap<usize, usize>,
    bookmark: Option<String>,
}

impl Consumer {
    async fn new(sql: Sql) -> Result<Self> {
        text(&sql, "set postrider.may_hold = on; set synchronous_commit = off").await?;
        Ok(Self {
            sql,
            queue: VecDeque::new(),
            published: 0,
            handled: 0,
            latest: BTreeMap::new(),
            bookmark: None,
        })
    }

    fn publish(&mut self, aggregate: usize) {
        self.published += 1;
        self.queue.push_back(Delivery { id: self.published, aggregate, held_until: 0 });
    }

    fn record_effect(&mut self, id: usize, aggregate: usize) {
        assert!(self.latest.insert(aggregate, id) < Some(id), "message {id} is out of order");
        self.handled += 1;
    }

    /// The position of the first prefetched delivery that is not held, or behind one that is.
    fn next_delivery(&self, step: usize) -> Option<usize> {
        let mut held = BTreeSet::new();
        self.queue.iter().take(PREFETCH).position(|delivery| {
            if delivery.held_until > step {
                held.insert(delivery.aggregate);
            }
            !held.contains(&delivery.aggregate)
        })
    }

    /// Handles a batch, or tries to store one delivery. Returns the number of steps that this takes.
    async fn deliver(&mut self, step: usize, batch_size: usize, end: End) -> Result<usize> {
        for place in 0..batch_size {
            let Some(position) = self.next_delivery(step) else { break };
            let Delivery { id, aggregate, .. } = self.queue[position];
            let finish = if end == End::Succeeds { "commit" } else { "rollback" };
            let claim = format!(
                "begin; select inbox_claim_in_order('c', '{id}', aggregate => '{aggregate}'); {finish}"
            );
            let verdict = text(&self.sql, &claim).await?;
            if verdict == "process" && end == End::Succeeds {
                self.record_effect(id, aggregate);
                self.queue.remove(position);
                continue;
            } else if place > 0 {
                break;
            }
            let reason = if verdict == "defer" { "null" } else { "'failed'" };
            let store = format!(
                "select inbox_defer('c', '{id}', '', '', '1 day', {reason}, aggregate => '{aggregate}')"
            );
            if text(&self.sql, &store).await? == "hold" {
                self.queue[position].held_until = step + HOLD_STEPS;
            } else {
                self.queue.remove(position);
            }
            return Ok(2);
        }
        Ok(1)
    }

    /// Stores messages of an aggregate, of which the first has failed.
    async fn store(&mut self, aggregate: usize, count: usize) -> Result<()> {
        for _ in 0..count {
            self.publish(aggregate);
            self.deliver(0, 1, End::Fails).await?;
        }
        Ok(())
    }

    /// Takes a message and runs it. Returns its aggregate, or else the verdict of `inbox_take`.
    async fn retry(&mut self, alone: bool, handler: impl Fn(usize) -> End) -> Result<String> {
        let take = "select * from inbox_take('c', '', $1, $2)";
        let taken = self.sql.query_one(take, &[&alone, &self.bookmark]).await?;
        self.bookmark = taken.get("bookmark");
        let Some(number) = taken.get::<_, Option<i64>>("number") else { return Ok(taken.get("verdict")) };
        let id = taken.get::<_, &str>("message_id").parse()?;
        let aggregate = taken.get::<_, &str>("aggregate").parse()?;
        let settle = format!("select inbox_settle({number}, {}, '1 day'", taken.get::<_, i64>("attempt"));
        let statements = match handler(aggregate) {
            End::Succeeds => {
                self.record_effect(id, aggregate);
                format!("select inbox_claim_in_order('c', '{id}', taken => {number}); {settle})")
            }
            End::Fails => format!("{settle}, 'failed')"),
            End::TimesOut => format!(
                "update inbox_deferred set taken_at = taken_at - interval '20 s' where number = {number};
                 {settle}, 'failed')"
            ),
            End::IsKilled => String::new(),
        };
        text(&self.sql, &statements).await?;
        Ok(aggregate.to_string())
    }

    /// Makes all heads due, and runs `count` retries beside other handlers.
    async fn retry_many(&mut self, count: usize, handler: impl Fn(usize) -> End) -> Result<Vec<String>> {
        text(&self.sql, HASTEN).await?;
        let mut results = Vec::new();
        for _ in 0..count {
            results.push(self.retry(false, &handler).await?);
        }
        Ok(results)
    }
}

/// Keeps up 70 % of the highest load while the handler fails for `fault` steps, and afterwards. Returns the number of
/// further steps until nothing is deferred and less than a batch is waiting.
async fn steps_to_recover(
    sql: Sql,
    aggregates: usize,
    batch_size: usize,
    fault: usize,
    rng: &mut Rng,
) -> Result<usize> {
    let mut consumer = Consumer::new(sql).await?;
    let (mut next_delivery, mut next_retry) = (0, 0);
    for step in 0..fault * 60 {
        let end = if step < fault { End::Fails } else { End::Succeeds };
        while consumer.published < step * batch_size * 7 / 10 {
            consumer.publish(rng.usize(..aggregates));
        }
        if step == fault {
            text(&consumer.sql, HASTEN).await?;
        }
        if step >= next_delivery {
            next_delivery = step + consumer.deliver(step, batch_size, end).await?;
        }
        if step >= next_retry {
            consumer.retry(false, |_| end).await?;
            next_retry = step + 3;
        }
        let waiting = consumer.queue.len();
        if step > fault && waiting < batch_size && consumer.handled + waiting == consumer.published {
            return Ok(step - fault);
        }
    }
    bail!("{} of {} messages were handled", consumer.handled, consumer.published)
}

#[tokio::test]
async fn a_consumer_catches_up_while_its_traffic_continues() -> Result<()> {
    let (db, admin) = database("catching up").await?;
    for seed in 0..std::env::var("DEFERRED_SEEDS").map_or(Ok(1), |seeds| seeds.parse())? {
        let mut rng = Rng::with_seed(seed);
        for (aggregates, batch_size, fault) in
            [(1, 1, 60), (1, 16, 20), (20, 1, 100), (20, 16, 20), (2000, 1, 1000), (2000, 16, 40)]
        {
            text(&admin, "truncate inbox, inbox_turn").await?;
            let sql = db.connect().await?;
            text(&sql, "set search_path = postrider").await?;
            let case = format!("seed {seed}, {aggregates} aggregates, batches of {batch_size}");
            let steps =
                steps_to_recover(sql, aggregates, batch_size, fault, &mut rng).await.context(case.clone())?;
            println!("{case}: {steps} steps after a fault of {fault}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn retries_that_time_out_take_no_step_from_an_aggregate_that_has_recovered() -> Result<()> {
    let (_db, sql) = database("failing retries").await?;
    let mut consumer = Consumer::new(sql).await?;
    for aggregate in 1..=16 {
        consumer.store(aggregate, 1).await?;
    }
    consumer.retry_many(16, |_| End::TimesOut).await?;
    text(&consumer.sql, HASTEN).await?;
    // This aggregate fails more often than the others, and is due after them.
    consumer.store(0, 100).await?;
    for _ in 0..5 {
        assert_eq!(consumer.retry_many(1, |_| End::Fails).await?, ["0"]);
    }
    let handler = |aggregate| if aggregate == 0 { End::Succeeds } else { End::TimesOut };
    assert_eq!(consumer.retry_many(100, handler).await?, ["0"; 100]);
    Ok(())
}

#[tokio::test]
async fn a_long_backlog_gives_other_heads_a_turn() -> Result<()> {
    let (_db, sql) = database("turns").await?;
    let mut consumer = Consumer::new(sql).await?;
    consumer.store(0, 50).await?;
    consumer.retry_many(1, |_| End::Succeeds).await?;
    for aggregate in 1..=16 {
        consumer.store(aggregate, 1).await?;
    }
    text(&consumer.sql, "update inbox_deferred set due_at = now() - interval '1 hour' where attempts > 0")
        .await?;
    consumer.bookmark = None;
    let handler = |aggregate| if aggregate == 0 { End::Succeeds } else { End::TimesOut };
    assert_eq!(consumer.retry_many(1, handler).await?, ["0"]);
    for _ in 0..2 {
        text(&consumer.sql, "update inbox_turn set not_before = not_before - interval '1 hour'").await?;
        let steps = consumer.retry_many(20, handler).await?;
        ensure!(steps[0] != "0" && steps[1..] == ["0"; 19], "{steps:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_retry_runs_alone_only_after_two_kills_and_not_right_after_another() -> Result<()> {
    let (_db, sql) = database("kills").await?;
    let mut consumer = Consumer::new(sql).await?;
    for aggregate in 0..3 {
        consumer.store(aggregate, 1).await?;
    }
    for end in [End::IsKilled, End::TimesOut, End::IsKilled, End::IsKilled] {
        let mut taken = consumer.retry_many(3, |_| end).await?;
        taken.sort();
        assert_eq!(taken, ["0", "1", "2"]);
    }
    assert_eq!(consumer.retry_many(1, |_| End::TimesOut).await?, ["alone"]);
    consumer.retry(true, |_| End::TimesOut).await?;
    assert_ne!(consumer.retry(false, |_| End::TimesOut).await?, "alone");
    assert_eq!(consumer.retry_many(1, |_| End::TimesOut).await?, ["alone"]);
    // Another process takes the suspects first. The remaining head must not run alone in their place.
    text(&consumer.sql, "select inbox_take('c'); select inbox_take('c')").await?;
    assert_eq!(consumer.retry(true, |_| End::TimesOut).await?, "again");
    Ok(())
}

#[tokio::test]
async fn deliveries_do_not_wait_for_a_retry_that_fails_or_hangs() -> Result<()> {
    for end in [End::Fails, End::IsKilled] {
        let (_db, sql) = database("holding").await?;
        let mut consumer = Consumer::new(sql).await?;
        consumer.store(0, 5).await?;
        consumer.retry_many(1, |_| End::Succeeds).await?;
        consumer.retry_many(1, |_| end).await?;
        let age = "update inbox_deferred set taken_at = taken_at - interval '3 s' where running is not null";
        text(&consumer.sql, age).await?;
        consumer.store(0, 20).await?;
        assert_eq!(consumer.queue.len(), 0);
    }
    Ok(())
}
