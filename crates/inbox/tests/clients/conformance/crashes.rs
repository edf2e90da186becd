//! Consumers that are killed or stopped in the middle of their work.

use anyhow::Result;

use crate::env::{ORDERED, TestEnv, message};
use crate::loops::Subject;

pub(super) async fn kills_before_and_after_the_commit_leave_one_effect(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let blocker = env.block_handler().await?;
    let consumer = subject.start(&env).await?;
    env.send([message("E-1")]).await?;
    env.wait_blocked(1).await?;
    drop(consumer);
    blocker.batch_execute("commit").await?;
    assert_eq!(env.queue.left().await?, 1);
    assert_eq!(env.text("select count(*) from postrider.inbox").await?, "0");

    // The session of the first process must not be taken for that of the second.
    env.wait_until("select count(*) = 0 from pg_stat_activity where usename = 'ROLE' and state <> 'idle'")
        .await?;
    let blocker = env.block_handler().await?;
    let consumer = subject.start(&env).await?;
    env.wait_blocked(1).await?;
    consumer.broker.stall();
    blocker.batch_execute("commit").await?;
    env.wait_handled(1).await?;
    drop(consumer);
    assert_eq!(env.queue.left().await?, 1, "the acknowledgement never reached the broker");

    let _consumer = subject.start(&env).await?;
    env.expect_handled("E-1").await
}

/// A standby process takes over twice, each time while the active one holds prefetched messages.
pub(super) async fn order_survives_a_kill_and_a_shutdown(subject: Subject) -> Result<()> {
    let env = TestEnv::with_queue(ORDERED).await?;
    env.execute("alter table handled add slow text default pg_sleep(0.01)::text").await?;
    let start = async || subject.start_with(&env, |settings| settings.prefetch = 8).await;
    let ids: Vec<_> = (1..=80).map(|number: u32| number.to_string()).collect();

    let mut active = start().await?;
    for (round, batch) in ids.chunks(40).enumerate() {
        let blocker = env.block_handler().await?;
        env.send(batch.iter().map(|id| message(id))).await?;
        env.wait_blocked(1).await?;
        let standby = start().await?;
        standby.wait_connected().await?;
        blocker.batch_execute("commit").await?;
        env.wait_handled(round * 40 + 5).await?;
        if round == 0 {
            drop(active);
        } else {
            active.stop().await?;
        }
        active = standby;
        env.wait_handled(round * 40 + 40).await?;
    }
    env.expect_handled(&ids.join(" ")).await
}
