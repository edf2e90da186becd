//! How many requests a message costs. Unlike a rate, this does not depend on the machine or its load.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::{Result, ensure};
use testenv::consumer::Publisher;
use testenv::{Direction, LIMIT, Link};

use crate::env::{TestEnv, message};
use crate::loops::{Loop, Subject};
use crate::modes::Mode;

/// Counts the requests to PostgreSQL for one message, including those of its handler.
///
/// A single count can be too high, because a first use prepares statements, and a loop
/// polls for retries. It can be too low, because the requests after a commit may be counted for the next
/// message. The result is therefore the lowest count that three consecutive messages have had. The counting ends early
/// once that has reached `expected`.
pub(super) async fn count(env: &TestEnv, database: &Link, expected: usize) -> Result<usize> {
    count_for(1, env, database, expected).await
}

/// Like [`count`], for a group of messages that are sent together.
async fn count_for(messages: usize, env: &TestEnv, database: &Link, expected: usize) -> Result<usize> {
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    // A request ends with a Sync or a simple Query. The predicate only counts and never cuts.
    let _armed = database.cut_inside_frame(Direction::ToServer, move |frame| {
        counter.fetch_add(usize::from(matches!(frame.kind, b'S' | b'Q')), Relaxed);
        false
    });
    // On a busy machine, a connection for each message would take so long that every count included a poll.
    let mut publisher = Publisher::open(env.queue.url()).await?;
    let mut lowest = usize::MAX;
    let mut counts = Vec::new();
    for number in 0..100 {
        let group = (0..messages).map(|place| message(&format!("counted-{messages}-{number}-{place}")));
        publisher.publish("", env.queue.name(), group.collect()).await?;
        env.wait_until(&format!(
            "select count(*) = {messages} from postrider.inbox where message_id ^@ 'counted-{messages}-{number}-'"
        ))
        .await?;
        let latest = requests.swap(0, Relaxed);
        counts.push(latest);
        if counts.ends_with(&[latest; 3]) {
            lowest = lowest.min(latest);
        }
        if lowest <= expected {
            break;
        }
    }
    ensure!(lowest < usize::MAX, "the number of requests keeps changing: {counts:?}");
    Ok(lowest)
}

pub(super) async fn a_message_needs_two_round_trips_besides_its_handler(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let consumer = Subject { mode: Mode::SINGLE, ..subject }.start(&env).await?;
    assert_eq!(count(&env, &consumer.database, expected(subject)).await?, expected(subject), "{subject:?}");
    Ok(())
}

/// One request claims the further messages of a batch. Each handler is followed by a check, which some loops omit after plain
/// statements.
pub(super) async fn a_batch_needs_one_more_claim(subject: Subject) -> Result<()> {
    const SIZE: usize = 8;
    let env = TestEnv::new().await?;
    let subject = Subject { mode: Mode { batch_size: SIZE, ..Mode::SINGLE }, ..subject };
    let consumer = subject.start_with(&env, |it| it.batch_wait = LIMIT).await?;
    let checks =
        if matches!(subject.kind, Loop::Go | Loop::Java | Loop::Python | Loop::Asyncio) { 0 } else { SIZE };
    let limit = expected(subject) + 1 + (SIZE - 1) + checks;
    let requests = count_for(SIZE, &env, &consumer.database, limit).await?;
    assert!(requests <= limit, "{subject:?}: {requests} requests instead of {limit}");
    Ok(())
}

/// The requests for one message of a driver, including the one of its handler.
pub(super) fn expected(subject: Subject) -> usize {
    // tokio-postgres waits for its BEGIN. The setup is another request, which is pipelined with the claim.
    if matches!(subject.kind, Loop::Rust) { 5 } else { 3 }
}
