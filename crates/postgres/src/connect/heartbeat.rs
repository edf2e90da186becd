//! Keeps a session that waits on purpose from reaching the [server's idle timeouts](super::server_timeouts).

use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::admin::{Admin, Session};

/// A fifth of the shortest idle timeout.
const INTERVAL: Duration = Duration::from_secs(1);

impl Admin {
    /// Sends an empty query whenever the connection is unused, until it is closed or [`Self::stop_heartbeat`] is called.
    pub fn start_heartbeat(&self) {
        let mut task = self.0.heartbeat.lock().unwrap_or_else(PoisonError::into_inner);
        if task.is_empty() {
            task.spawn(beat(Arc::downgrade(&self.0)));
        }
    }

    /// Whether the session may have a lock that other processes wait for.
    pub(crate) fn may_hold_locks(&self) -> bool {
        self.0.client.is_in_transaction()
            || !self.0.heartbeat.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    pub(crate) fn stop_heartbeat(&self) {
        *self.0.heartbeat.lock().unwrap_or_else(PoisonError::into_inner) = JoinSet::new();
    }
}

async fn beat(session: Weak<Session>) {
    loop {
        sleep(INTERVAL).await;
        // During a call, unacknowledged data would suspend the TCP keepalives that detect a lost server.
        if let Some(session) = session.upgrade().filter(|session| session.idle.is_idle()) {
            // The first poll sends the query. Waiting for its answer would keep a dropped connection open.
            let _ = session.client.raw.batch_execute("").now_or_never();
        }
    }
}
