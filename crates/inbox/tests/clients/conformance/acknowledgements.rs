//! Acknowledgements are sent in groups, but never for an unfinished message, and an idle loop holds none back.
//!
//! The scenario reads the `basic.ack` frames on their way to the broker. The delivery tags count the messages from 1.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use testenv::consumer::{Message, Publisher};
use testenv::{Direction, LIMIT};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::env::{TestEnv, aggregate, text_header, typed};
use crate::loops::Subject;
use crate::modes::Mode;

/// A busy loop sends an acknowledgement after this time at the latest.
const LONGEST_HOLD: Duration = Duration::from_millis(200);
const BACKLOG: u64 = 100;
const UNFINISHED: u64 = 60;

#[derive(Clone, Default)]
struct Acknowledged {
    tags: BTreeSet<u64>,
    frames: usize,
    latest_at: Option<SystemTime>,
}

pub(super) async fn acknowledgements_are_grouped_but_never_early_or_held(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let mode = Mode { workers: 2, batch_size: 1, prefetch: 32, ..subject.mode };
    let consumer =
        Subject { mode, ..subject }.start_with(&env, |it| it.statement_timeout = Some(LIMIT)).await?;
    let (sender, mut acknowledged) = watch::channel(Acknowledged::default());
    // The predicate only reads, and never cuts.
    let _armed = consumer.broker.cut_inside_frame(Direction::ToServer, move |frame| {
        if frame.is_method(60, 80) {
            let tag = u64::from_be_bytes(frame.payload[4..12].try_into().expect("eight bytes"));
            let first = if frame.payload[12] == 0 { tag } else { 1 };
            sender.send_modify(|seen| {
                seen.tags.extend(first..=tag);
                seen.frames += 1;
                seen.latest_at = Some(SystemTime::now());
            });
        }
        false
    });
    let mut wait_for = async |count: u64| {
        let seen = timeout(LIMIT, acknowledged.wait_for(|seen| seen.tags.len() as u64 >= count)).await;
        anyhow::Ok(seen.with_context(|| format!("wait for {count} acknowledged messages"))??.clone())
    };

    // One handler waits for a row, while the other worker finishes more messages than the prefetch allows at once.
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; select from report for update").await?;
    env.send((1..=BACKLOG).map(numbered)).await?;
    let seen = wait_for(BACKLOG - 1).await?;
    ensure!(!seen.tags.contains(&UNFINISHED), "an unfinished message was acknowledged");
    ensure!(seen.frames < seen.tags.len(), "each message was acknowledged by itself");
    blocker.batch_execute("commit").await?;
    wait_for(BACKLOG).await?;

    // A loop that waited for its timer could never be this fast. The time runs from the handler's statement to the
    // frame, so the speed of the broker and of this test does not count. A busy machine only needs more tries.
    let mut publisher = Publisher::open(env.queue.url()).await?;
    for tag in BACKLOG + 1..BACKLOG + 200 {
        publisher.publish("", env.queue.name(), vec![numbered(tag)]).await?;
        let acknowledged_at = wait_for(tag).await?.latest_at.context("see an acknowledgement")?;
        let effect = env.admin.query_one("select at from handled where id = $1", &[&tag.to_string()]).await?;
        if acknowledged_at < effect.get::<_, SystemTime>(0) + LONGEST_HOLD {
            return Ok(());
        }
    }
    bail!("the idle loop has held every acknowledgement for {LONGEST_HOLD:?}")
}

fn numbered(tag: u64) -> Message {
    let mut headers = aggregate(&tag.to_string());
    headers.push(text_header("tenant", "daily"));
    Message { headers, ..typed(&tag.to_string(), if tag == UNFINISHED { "increment" } else { "placed" }) }
}
