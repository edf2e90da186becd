//! Writes poison events, and fixes and retries them as an operator would.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use testenv::TestEnv;
use tokio::time::sleep;

/// A nonexistent exchange. Publishing to it makes the broker close the channel.
const NOWHERE: &str = "nowhere";

/// Writes three events of one aggregate, each in a transaction of its own; the second is poison.
pub(super) async fn poison(env: &TestEnv, aggregate: &str) -> Result<()> {
    let statement = "with event as (
             insert into postrider.outbox
                    (aggregate_type, aggregate_id, event_type, payload, aggregate_seq, exchange)
             values ('poisoned', $1, 'placed', '{ \"seq\":1 }', $2, $3)
             returning id, aggregate_type, aggregate_id, aggregate_seq, payload
         )
         insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
         select id, aggregate_type, aggregate_id, aggregate_seq, payload::text from event";
    let sql = env.sql().await?;
    for (seq, exchange) in [(1_i64, None), (2, Some(NOWHERE)), (3, None)] {
        sql.execute(statement, &[&aggregate, &seq, &exchange]).await.context("write poison")?;
    }
    Ok(())
}

/// Fixes the exchange of poison events and requests a retry of everything, without waiting for it.
pub(super) async fn retry(env: &TestEnv) -> Result<()> {
    let fix = "update postrider.quarantine set exchange = $1 where exchange = $2";
    env.sql().await?.execute(fix, &[&env.name(), &NOWHERE]).await.context("fix the poison events")?;
    env.admin.expect(&["quarantine", "retry", "--all", "--no-wait"]).await.map(drop)
}

/// The interval between retry requests. A retry that fails parks the event again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How many rows are in these states.
pub(super) async fn count(env: &TestEnv, states: &str) -> Result<i64> {
    let query = format!("select count(*) from postrider.quarantine where state in ({states})");
    Ok(env.sql().await?.query_one(&query, &[]).await.context("count what is in quarantine")?.get(0))
}

/// Retries until no row is parked or waiting. Returns the number of events that were ever quarantined.
///
/// `limit` applies to the time without progress, because tens of thousands of rows may belong to one aggregate, which
/// is sent one event per round trip.
pub(super) async fn release(env: &TestEnv, limit: Duration) -> Result<i64> {
    const UNDELIVERED: &str = "'parked', 'released', 'waiting', 'scheduled'";
    let (mut fewest, mut progressed) = (i64::MAX, Instant::now());
    while let left @ 1.. = count(env, UNDELIVERED).await? {
        if left < fewest {
            (fewest, progressed) = (left, Instant::now());
        }
        if progressed.elapsed() > limit {
            let states = "select string_agg(state || ' ' || reason || ': ' || rows, ', ')
                from (select state, reason, count(*) as rows from postrider.quarantine group by 1, 2) counts";
            let states: String = env.sql().await?.query_one(states, &[]).await?.get(0);
            bail!("empty the quarantine: none of {left} rows has left it within {limit:?} ({states})");
        }
        retry(env).await?;
        sleep(RETRY_INTERVAL).await;
    }
    count(env, "'delivered', 'discarded'").await
}

/// The ids of all events that were ever quarantined. They may be duplicated regardless of the slot position.
pub(super) async fn ids(env: &TestEnv) -> Result<HashSet<String>> {
    let query = "select message_id from postrider.quarantine where message_id is not null";
    let rows = env.sql().await?.query(query, &[]).await.context("read the quarantine")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
