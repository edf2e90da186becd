//! How many requests a message costs. Unlike a rate, this does not depend on the machine or its load.

use std::sync::mpsc;

use anyhow::{Context as _, Result};
use testenv::{Direction, LIMIT, Link};

use crate::env::{TestEnv, message};
use crate::loops::{Loop, Subject};
use crate::modes::Mode;

/// Counts the requests to PostgreSQL for one message, including those of its handler.
///
/// A count runs from the claim of one message to the claim of the next, which is already waiting. It can be too high, because a
/// first use prepares statements, and a loop polls for retries. The result is therefore the lowest count. The counting ends early
/// once that has reached `expected`.
pub(super) async fn count(env: &TestEnv, database: &Link, expected: usize) -> Result<usize> {
    count_for(1, env, database, expected).await
}

/// Like [`count`], for groups of messages that are handled together.
async fn count_for(messages: usize, env: &TestEnv, database: &Link, expected: usize) -> Result<usize> {
    const GROUPS_PER_ROUND: usize = 5;
    let prefix = |group: usize| format!("counted-{group}-");
    let (sender, counts) = mpsc::channel();
    let (mut next_group, mut requests) = (0, 0);
    // The predicate counts the requests. It always returns false, so the connection is never cut.
    let _armed = database.cut_inside_frame(Direction::ToServer, move |frame| {
        if String::from_utf8_lossy(&frame.payload).contains(&prefix(next_group)) {
            if next_group > 0 {
                sender.send(requests).ok();
            }
            (next_group, requests) = (next_group + 1, 0);
        }
        // A request ends with a Sync or a simple Query.
        requests += usize::from(matches!(frame.kind, b'S' | b'Q'));
        false
    });
    let mut lowest = None;
    for round in 0..20 {
        let groups = round * GROUPS_PER_ROUND..(round + 1) * GROUPS_PER_ROUND;
        let sent = groups.end * messages;
        let ids =
            groups.flat_map(|group| (0..messages).map(move |place| format!("{}{place}", prefix(group))));
        env.send(ids.map(|id| message(&id))).await?;
        env.wait_until(&format!(
            "select count(*) = {sent} from postrider.inbox where message_id ^@ 'counted-'"
        ))
        .await?;
        lowest = counts.try_iter().chain(lowest).min();
        if lowest.is_some_and(|lowest| lowest <= expected) {
            break;
        }
    }
    lowest.context("find the claims among the requests")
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
