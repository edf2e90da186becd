//! Polls for a condition with a timeout.

use std::fmt::Display;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

/// The default timeout. It only ends tests that hang, and is long enough for a slow, busy machine.
pub const LIMIT: Duration = Duration::from_secs(180);

/// The initial and maximum polling intervals. The interval grows to limit the load on the servers.
const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(100)];
/// A pause also lasts as long as the poll before it, up to this limit. Polls that run a command would otherwise use most of a core.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Calls `poll` until it returns a value or an error. `what` describes the condition in the timeout error.
pub async fn eventually<T>(
    what: impl Display,
    limit: Duration,
    mut poll: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let end = Instant::now() + limit;
    let [mut pause, longest] = PAUSES;
    loop {
        let started = Instant::now();
        if let Some(found) = poll().await? {
            return Ok(found);
        }
        if Instant::now() >= end {
            bail!("wait for {what}: not within {limit:?}");
        }
        sleep(pause.max(started.elapsed().min(LONGEST_PAUSE))).await;
        pause = longest.min(pause * 5 / 4);
    }
}
