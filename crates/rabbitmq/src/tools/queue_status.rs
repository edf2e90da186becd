//! Reads a queue's length and number of consumers.

use std::time::Duration;

use tokio::time::Instant;

/// RabbitMQ reports a quorum queue as empty if its leader does not answer within this time.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_millis(250);
/// Bounds the repetitions on a network where every reply takes longer than that.
pub(super) const ATTEMPTS: u32 = 10;

/// Returns the reply to a passive declaration. A slow reply that reports no messages is repeated.
pub(super) async fn queue_status<E, F>(declare_passively: impl Fn() -> F) -> Result<lapin::Queue, E>
where
    F: Future<Output = Result<lapin::Queue, E>>,
{
    let mut attempts = 1;
    loop {
        let asked = Instant::now();
        let status = declare_passively().await?;
        if status.message_count() > 0 || asked.elapsed() < LEADER_TIMEOUT || attempts == ATTEMPTS {
            return Ok(status);
        }
        attempts += 1;
    }
}
