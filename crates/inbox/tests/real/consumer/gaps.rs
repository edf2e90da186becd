//! Messages that arrive before their predecessors in the sequence.

use anyhow::Result;
use postrider_inbox::Inbox;

use super::fixture::{TestEnv, TestHandler, sequenced};

#[tokio::test]
async fn early_messages_wait_and_are_handled_in_order() -> Result<()> {
    let mut env = TestEnv::new("loop early").await?;
    env.settings.check_sequence = true;
    env.publish([2, 1, 4, 3, 5].map(|seq| sequenced("o1", seq, "good")).to_vec()).await?;
    let running = env.run_as(Inbox::new("worker").start_at_one(), env.urls.clone(), TestHandler::default());
    env.wait_number("select count(*) from handled", 5).await?;
    let counts = running.stop().await?;
    assert_eq!(env.handled("o1").await?, [1, 2, 3, 4, 5]);
    assert!(counts.early >= 1 && counts.stopped == 0, "{counts:?}");
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}
