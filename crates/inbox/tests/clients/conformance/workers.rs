//! One worker, eight workers and batches, directly and through a pooler.

use anyhow::Result;
use testenv::LIMIT;
use testenv::consumer::Message;

use crate::env::{TestEnv, text_header, typed};
use crate::loops::Subject;
use crate::modes::Mode;

fn of_aggregate(aggregate: &str, id: &str, kind: &str) -> Message {
    let headers = [("aggregate_type", "order"), ("aggregate_id", aggregate), ("tenant", aggregate)];
    Message { headers: headers.map(|(name, value)| text_header(name, value)).into(), ..typed(id, kind) }
}

/// Mixes every kind of failure and a duplicate into a backlog of four aggregates.
async fn check_faults(subject: Subject) -> Result<()> {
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
    let consumer = subject.start_with(&env, |it| it.prefetch = 32).await?;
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
    for line in ["outcome 5 retry", "outcome 5 process", "outcome commit poison", "outcome fail exhausted"] {
        consumer.wait_line(line).await?;
    }
    let shared = env.text("select count(distinct transaction) < count(*) from handled").await?;
    assert!(subject.mode.batch_size > 1 || shared == "false", "{subject:?}");
    Ok(())
}

/// These run in every mode, whichever is selected.
macro_rules! modes {
    ($($name:ident: $mode:ident;)*) => {$(
        pub(super) async fn $name(subject: Subject) -> Result<()> {
            for pooled in [false, true] {
                check_faults(Subject { mode: Mode { pooled, ..Mode::$mode }, ..subject }).await?;
            }
            Ok(())
        }
    )*};
}

modes! {
    faults_with_one_worker: SINGLE;
    faults_with_eight_workers: WORKERS;
    faults_with_batches: BATCHES;
}

pub(super) async fn aggregates_run_concurrently_and_batches_share_a_transaction(
    subject: Subject,
) -> Result<()> {
    let env = TestEnv::new().await?;
    let blocker = env.block_handler().await?;
    env.send((0..8).map(|id| of_aggregate(&id.to_string(), &id.to_string(), "placed"))).await?;
    let consumer =
        subject.start_with(&env, |it| (it.prefetch, it.workers, it.batch_size) = (8, 8, 1)).await?;
    env.wait_blocked(8).await?;
    blocker.batch_execute("commit").await?;
    env.wait_handled(8).await?;
    consumer.stop().await?;
    env.queue.left().await?;
    env.send((8..108).map(|id| of_aggregate("0", &id.to_string(), "placed"))).await?;
    let _consumer = subject.start_with(&env, |it| (it.prefetch, it.batch_size) = (40, 10)).await?;
    env.wait_handled(108).await?;
    let largest = "select max(count) between 2 and 10 from (select count(*) from handled group by transaction) as sizes";
    assert_eq!(env.text(largest).await?, "true");
    Ok(())
}
