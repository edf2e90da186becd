//! Messages that arrive before their predecessors in the sequence.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Event, Gap, GapAnswer, Handle, HandleError};
use tokio_postgres::Transaction;

use super::fixture::{LIMIT, TestEnv, TestHandler, sequenced};

async fn setup(test: &str, early_wait: Duration) -> Result<TestEnv> {
    let mut env = TestEnv::new(test).await?;
    env.settings.check_sequence = true;
    env.settings.early_wait = early_wait;
    Ok(env)
}

fn strict() -> Inbox {
    Inbox::new("worker").start_at_one()
}

/// Records each gap and gives a fixed answer.
struct Hook {
    work: TestHandler,
    answer: GapAnswer,
    seen: Arc<Mutex<Vec<Gap>>>,
}

impl Handle for Hook {
    async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
        self.work.handle(event, transaction).await
    }

    async fn gap(&self, gap: &Gap) -> GapAnswer {
        self.seen.lock().expect("the mutex is not poisoned").push(gap.clone());
        self.answer
    }
}

#[tokio::test]
async fn early_messages_wait_and_are_handled_in_order() -> Result<()> {
    let env = setup("loop early", LIMIT).await?;
    env.publish([1, 2, 4, 3, 5].map(|seq| sequenced("o1", seq, "good")).to_vec()).await?;
    let running = env.run_as(strict(), env.urls.clone(), TestHandler::default());
    env.wait_number("select count(*) from handled", 5).await?;
    let counts = running.stop().await?;
    assert_eq!(env.handled("o1").await?, [1, 2, 3, 4, 5]);
    assert!(counts.early >= 1 && counts.parked == 0, "{counts:?}");
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}

#[tokio::test]
async fn messages_after_a_gap_are_parked_in_order_at_the_deadline() -> Result<()> {
    let env = setup("loop gap parked", Duration::from_millis(500)).await?;
    env.publish([1, 2, 5, 4].map(|seq| sequenced("o1", seq, "good")).to_vec()).await?;
    let seen = Arc::default();
    let hook = Hook { work: TestHandler::default(), answer: GapAnswer::Park, seen: Arc::clone(&seen) };
    let running = env.run_as(strict(), env.urls.clone(), hook);
    for id in ["o1-4", "o1-5"] {
        let parked = env.parked().await?;
        assert_eq!((parked.message_id(), parked.text("inbox_parked_reason")), (id, Some("early")));
    }
    running.stop().await?;
    let gap = Gap { aggregate: "order/o1".to_owned(), waiting: vec![4, 5] };
    assert_eq!(*seen.lock().expect("the mutex is not poisoned"), [gap]);
    assert_eq!(env.handled("o1").await?, [1, 2]);
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}

#[tokio::test]
async fn hook_can_skip_a_gap_and_late_messages_are_stale() -> Result<()> {
    let env = setup("loop gap closed", Duration::from_millis(500)).await?;
    env.publish([1, 2, 5, 4].map(|seq| sequenced("o1", seq, "good")).to_vec()).await?;
    let seen = Arc::default();
    let hook =
        Hook { work: TestHandler::default(), answer: GapAnswer::Resynchronise, seen: Arc::clone(&seen) };
    let running = env.run_as(strict(), env.urls.clone(), hook);
    env.wait_number("select count(*) from handled", 4).await?;
    env.publish(vec![sequenced("o1", 3, "good")]).await?;
    running.wait("the late one to be stale", |counts| counts.stale == 1).await?;
    running.stop().await?;
    assert_eq!(env.handled("o1").await?, [1, 2, 4, 5]);
    assert_eq!(seen.lock().expect("the mutex is not poisoned").len(), 1);
    assert_eq!(env.queue.left().await?, 0);
    Ok(())
}
