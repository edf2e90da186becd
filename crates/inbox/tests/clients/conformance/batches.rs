//! A batch is claimed before its handlers run, which must change no message's outcome.

use anyhow::Result;
use testenv::LIMIT;
use testenv::consumer::{Message, Value};

use crate::env::{TestEnv, aggregate, alone, typed};
use crate::loops::{Consumer, Subject};
use crate::modes::Mode;

/// Starts one worker that waits until a batch is full.
async fn start(subject: Subject, env: &TestEnv, batch_size: usize) -> Result<Consumer> {
    let mode = Mode { workers: 1, batch_size, ..subject.mode };
    Subject { mode, ..subject }.start_with(env, |it| it.batch_wait = LIMIT).await
}

/// Lists the effects whose ids match a regular expression. A bar separates transactions.
async fn effects(env: &TestEnv, ids: &str) -> Result<String> {
    env.text(&format!(
        "select string_agg(ids, ' | ' order by first)
        from (select string_agg(id, ' ' order by position) as ids, min(position) as first
            from handled where id ~ '{ids}' group by transaction) as transactions"
    ))
    .await
}

pub(super) async fn batches_survive_a_failure_at_each_place(subject: Subject) -> Result<()> {
    const FAULTS: [(&str, &str); 4] =
        [("poison", "poison"), ("rollback", "poison"), ("restart", "poison"), ("swallow", "failed")];
    const SIZE: usize = 4;
    let env = TestEnv::new().await?;
    let _consumer = start(subject, &env, SIZE).await?;
    for (kind, reason) in FAULTS {
        for place in 0..SIZE {
            let faulty = format!("{kind}{place}");
            let ids: Vec<_> = (1..SIZE).map(|number| format!("{faulty}-{number}")).collect();
            let mut batch: Vec<_> = ids.iter().map(|id| typed(id, "good")).collect();
            batch.insert(place, alone(&faulty, kind, ""));
            env.send(batch).await?;
            env.wait_until(&format!(
                "select (select count(*) = {SIZE} - 1 from postrider.inbox where message_id ^@ '{faulty}-')
                and exists (select from postrider.inbox_deferred where message_id = '{faulty}' and reason = '{reason}')"
            ))
            .await?;
            // The healthy messages on each side of the faulty one still share a transaction.
            let sides = [ids[..place].join(" "), ids[place..].join(" ")].join(" | ");
            let expected = sides.trim_matches([' ', '|']);
            assert_eq!(effects(&env, &format!("^{faulty}-")).await?, expected, "{subject:?}");
        }
    }
    // Only a write that followed the handler's own rollback can remain, and it is not repeated.
    let leftovers = "select count(*) - count(distinct id) filter (where type = 'restart')
        from handled where type <> 'good'";
    assert_eq!(env.number(leftovers).await?, 0, "{subject:?}");
    let claims = "select count(*) from postrider.inbox where attempts > 1 or message_id !~ '-'";
    assert_eq!(
        env.number(claims).await?,
        0,
        "{subject:?}: a failure has left a claim, or has cost another message"
    );
    Ok(())
}

pub(super) async fn batches_handle_copies_once(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let consumer = start(subject, &env, 5).await?;
    let good = |id: &str| typed(id, "good");
    env.send(["a", "b", "a", "b", "c"].map(good)).await?;
    consumer.wait_line("outcome c process").await?;
    let changed = Message { body: b"changed".to_vec(), ..good("e") };
    env.send([good("c"), good("d"), good("e"), changed, good("f")]).await?;
    consumer.wait_line("outcome f process").await?;
    let outcomes = consumer.lines("outcome ").join(", ").replace("outcome ", "");
    let expected = "a process, b process, a duplicate, b duplicate, c process, \
        c duplicate, d process, e process, e stopped, f process";
    assert_eq!(outcomes, expected, "{subject:?}");
    assert_eq!(effects(&env, "").await?, "a b c | d e | f", "{subject:?}");
    env.wait_stored("e stopped mismatch").await
}

/// The id is the aggregate's letter and the sequence number, and can end in a letter that makes it unique.
fn event(id: &str) -> Message {
    let mut headers = aggregate(&id[..1]);
    headers.push(("aggregate_seq".to_owned(), Value::Int(i32::from(id.as_bytes()[1] - b'0'))));
    Message { headers, ..typed(id, "good") }
}

pub(super) async fn batches_keep_the_events_of_an_aggregate_in_order(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let consumer = start(subject, &env, 6).await?;
    env.send(["x1", "y7", "x2", "y8", "x3", "z1"].map(event)).await?;
    env.wait_handled(6).await?;
    assert_eq!(effects(&env, "").await?, "x1 y7 x2 y8 x3 z1", "{subject:?}");

    // An event is stale, one is early, and its predecessor arrives behind it.
    env.send(["z2", "y8b", "x4", "x6", "y9", "x5"].map(event)).await?;
    env.wait_handled(11).await?;
    consumer.wait_line("outcome y8b stale").await?;
    let order = "select string_agg(id, ' ' order by left(id, 1), position) from handled";
    assert_eq!(env.text(order).await?, "x1 x2 x3 x4 x5 x6 y7 y8 y9 z1 z2", "{subject:?}");
    let numbers = "select string_agg(last_seq::text, ' ' order by aggregate) from postrider.inbox_sequence";
    assert_eq!(env.text(numbers).await?, "6 9 2", "{subject:?}");
    env.wait_stored("").await
}
