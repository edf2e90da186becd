//! One worker, eight workers and batches, directly and through a pooler. Each test runs all loops side by side.

use anyhow::Result;
use testenv::consumer::Message;
use testenv::{LIMIT, Pooler};

use super::outages::side_by_side;
use crate::env::{PASSWORD, TestEnv, text_header, typed};
use crate::loops::Loop;

fn of_aggregate(aggregate: &str, id: &str, kind: &str) -> Message {
    let headers = [("aggregate_type", "order"), ("aggregate_id", aggregate), ("tenant", aggregate)];
    Message { headers: headers.map(|(name, value)| text_header(name, value)).into(), ..typed(id, kind) }
}

/// Mixes every kind of failure and a duplicate into a backlog of four aggregates.
async fn check_faults(
    subject: Loop,
    workers: usize,
    batch_size: usize,
    through_pgbouncer: bool,
) -> Result<()> {
    const FAULTS: [(&str, &str); 8] = [
        ("fail", "exhausted"),
        ("panic", "exhausted"),
        ("swallow", "exhausted"),
        ("disconnect", "exhausted"),
        ("poison", "poison"),
        ("rollback", "poison"),
        ("restart", "poison"),
        ("commit", "poison"),
    ];
    let env = TestEnv::new().await?;
    let mut messages = Vec::new();
    for number in 0..100 {
        let aggregate = (number % 4).to_string();
        let kind = if number == 5 { "flaky" } else { "placed" };
        messages.push(of_aggregate(&aggregate, &number.to_string(), kind));
        if let (9, Some((kind, _))) = (number % 11, FAULTS.get(number / 11)) {
            messages.push(of_aggregate(&aggregate, kind, kind));
            messages.push(of_aggregate("0", "0", "placed"));
        }
    }
    env.send(messages).await?;
    let port = env.scope.addresses().postgres_port;
    let pooler =
        if through_pgbouncer { Some(Pooler::start(port, &env.role, PASSWORD, "").await?) } else { None };
    let consumer = subject
        .start_with(&env, |settings| {
            (settings.prefetch, settings.workers, settings.batch_size) = (32, workers, batch_size);
            if let Some(pooler) = &pooler {
                settings.database_url =
                    env.database_url().replace(&format!(":{port}/"), &format!(":{}/", pooler.port()));
            }
        })
        .await?;
    for _ in FAULTS {
        let parked = env.parking.wait_take(LIMIT).await?;
        let found = (parked.message_id(), parked.text("inbox_parked_reason").unwrap_or_default());
        assert!(FAULTS.contains(&found), "{subject:?}: {parked:?}");
    }
    env.wait_until("select count(*) = 100 from postrider.inbox where status = 'completed'").await?;
    let summary =
        "select concat_ws(' ', count(*), count(distinct id), count(*) filter (where id::int < previous))
        from (select id, lag(id::int) over (partition by tenant order by position) as previous
              from handled where type in ('placed', 'flaky')) as ordered";
    assert_eq!(env.text(summary).await?, "100 100 0", "{subject:?}: each once and in order");
    // Only a write that followed the handler's own rollback can remain, and it is not repeated.
    let faulty =
        env.text("select string_agg(id, ' ') from handled where type not in ('placed', 'flaky')").await?;
    assert!(["", "restart"].contains(&faulty.as_str()), "{subject:?}: {faulty}");
    if let Some(process) = consumer.process() {
        for line in ["outcome 5 retry", "outcome 5 process", "outcome commit poison"] {
            process.wait_log(line, LIMIT).await?;
        }
        let shared = env.text("select count(distinct transaction) < count(*) from handled").await?;
        assert!(batch_size > 1 || shared == "false", "{subject:?}");
    }
    Ok(())
}

macro_rules! modes {
    ($($name:ident: $workers:expr, $batch_size:expr;)*) => {$(
        #[tokio::test]
        async fn $name() -> Result<()> {
            side_by_side(async |subject| check_faults(subject, $workers, $batch_size, false).await).await?;
            side_by_side(async |subject| check_faults(subject, $workers, $batch_size, true).await).await
        }
    )*};
}

modes! {
    faults_with_one_worker: 1, 1;
    faults_with_eight_workers: 8, 1;
    faults_with_batches: 2, 10;
}

#[tokio::test]
async fn aggregates_run_concurrently_and_batches_share_a_transaction() -> Result<()> {
    side_by_side(async |subject| {
        let env = TestEnv::new().await?;
        let blocker = env.block_handler().await?;
        env.send((0..8).map(|id| of_aggregate(&id.to_string(), &id.to_string(), "placed"))).await?;
        let consumer = subject.start_with(&env, |it| (it.prefetch, it.workers) = (8, 8)).await?;
        env.wait_blocked(8).await?;
        blocker.batch_execute("commit").await?;
        env.wait_handled(8).await?;
        consumer.stop().await?;
        if subject != Loop::Rust {
            env.send((8..108).map(|id| of_aggregate("0", &id.to_string(), "placed"))).await?;
            let _consumer = subject.start_with(&env, |it| (it.prefetch, it.batch_size) = (40, 10)).await?;
            env.wait_handled(108).await?;
            let largest = "select max(count) between 2 and 10 from (select count(*) from handled group by transaction) as sizes";
            assert_eq!(env.text(largest).await?, "true");
        }
        Ok(())
    })
    .await
}
