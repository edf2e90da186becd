//! Stores each watermark and then acknowledges it.
//!
//! Storing writes WAL, which yields a new watermark. To let an idle server come to rest, a watermark is stored at once
//! only if it passes an event, another transaction or much WAL. Otherwise it is stored after a pause that doubles each
//! time. An idle slot therefore stays behind the end of the WAL by the relay's last write.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use postrider_postgres::{Admin, Error, SlotStream, source};
use postrider_relay::{Lsn, Watermark};
use tokio::time::{sleep, timeout};

/// The pause after a failure. Waiting for a lock or a standby also delays the checks, which share the connection.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// The most that an idle slot stays behind. It must exceed the WAL of one store, including full-page images.
const IDLE_LAG_BYTES: u64 = 64 * 1024;

enum Stored {
    /// With the result of [`source::store_position`].
    Yes(Option<i64>),
    /// No other transaction has ended since the previous store.
    NotNeeded,
}

/// Decides how a position is stored, so that the relay's own writes do not keep an idle server busy.
struct Pacing {
    /// The server's next transaction id if the last store was the only write after its position.
    idle_xid: Option<i64>,
    /// When a watermark last passed an event or much WAL.
    active_at: Instant,
}

enum Urgency {
    /// No pause follows this store, so it does not matter whether it is the only write.
    Active,
    /// The store is omitted if this is still the server's next transaction id.
    Idle { unless_xid: Option<i64> },
}

impl Pacing {
    fn urgency(&mut self, stream: &SlotStream, (stored, stored_at): (Lsn, Instant), next: Lsn) -> Urgency {
        if stream.has_events_after(stored) || next.0 - stored.0 > IDLE_LAG_BYTES {
            self.active_at = Instant::now();
            return Urgency::Active;
        }
        let is_pausing = stored_at.elapsed() < stored_at.saturating_duration_since(self.active_at);
        Urgency::Idle { unless_xid: self.idle_xid.filter(|_| is_pausing) }
    }
}

/// The acknowledgements of one session. At most one position is being stored at a time.
pub(super) struct Acknowledger {
    /// The connection of the latest successful check.
    pub(super) admin: Admin,
    slot: String,
    /// The last position that this session has stored, and when. The standbys may lack one that an earlier session stored.
    stored: (Lsn, Instant),
    pacing: Pacing,
    /// The highest watermark that has not been passed to the stream.
    pending: Option<Watermark>,
    /// A check or a watermark has arrived since the last store began.
    is_due: bool,
    storing: Option<(Watermark, BoxFuture<'static, Result<Stored, Error>>)>,
    /// Since when storing has been failing, and the latest error.
    pub(super) failure: Option<(Instant, Error)>,
}

impl Acknowledger {
    pub(super) fn new(admin: &Admin, slot: &str) -> Self {
        let now = Instant::now();
        Self {
            admin: admin.clone(),
            slot: slot.to_owned(),
            stored: (Lsn(0), now),
            pacing: Pacing { idle_xid: None, active_at: now },
            pending: None,
            is_due: false,
            storing: None,
            failure: None,
        }
    }

    pub(super) fn acknowledge(&mut self, watermark: Watermark) {
        (self.pending, self.is_due) = (Some(watermark), true);
    }

    /// Makes [`Self::proceed`] try again if a watermark is not stored yet. Every watermark follows a call of this method.
    pub(super) fn on_checked(&mut self, admin: &Admin) {
        (self.admin, self.is_due) = (admin.clone(), true);
    }

    /// Reports the pending watermark only if its position is stored, and otherwise starts to store it.
    /// Call it before each [`Self::stored`].
    pub(super) fn proceed(&mut self, stream: &SlotStream) {
        if self.storing.is_some() || !std::mem::take(&mut self.is_due) {
            return;
        }
        let Some(watermark) = self.pending else { return };
        if watermark.lsn() <= self.stored.0 {
            self.pending = None;
            stream.report(watermark);
        } else {
            let urgency = self.pacing.urgency(stream, self.stored, watermark.lsn());
            let store = store(
                self.admin.clone(),
                self.slot.clone(),
                stream.walsender_pid(),
                watermark.lsn(),
                urgency,
            );
            self.storing = Some((watermark, Box::pin(store)));
        }
    }

    /// Waits until a store has ended, and returns its watermark if that may now be reported. Cancel safe.
    pub(super) async fn stored(&mut self) -> Option<Watermark> {
        let Some((watermark, store)) = &mut self.storing else { return std::future::pending().await };
        let (watermark, result) = (*watermark, store.await);
        let failing_since = self.failure.take().map_or_else(Instant::now, |(since, _)| since);
        self.storing = None;
        match result {
            Ok(Stored::Yes(idle_xid)) => {
                (self.stored, self.pacing.idle_xid) = ((watermark.lsn(), Instant::now()), idle_xid);
                return Some(watermark);
            }
            Ok(Stored::NotNeeded) => {}
            Err(error) => self.failure = Some((failing_since, error)),
        }
        None
    }

    /// Abandons a running store, so that it sends no further statement. The next [`Self::proceed`] repeats it.
    pub(super) fn interrupt(&mut self) {
        self.is_due |= self.storing.take().is_some();
    }

    /// Stores the last watermark of the session. Returns it if it may be acknowledged.
    pub(super) async fn finish(
        mut self,
        stream: &SlotStream,
        last: Watermark,
        limit: Duration,
    ) -> Option<Watermark> {
        (self.storing, self.pacing.idle_xid) = (None, None);
        self.acknowledge(last);
        self.proceed(stream);
        if self.pending.is_none() { Some(last) } else { timeout(limit, self.stored()).await.ok()? }
    }
}

async fn store(
    admin: Admin,
    slot: String,
    walsender: i32,
    position: Lsn,
    urgency: Urgency,
) -> Result<Stored, Error> {
    let stored = match urgency {
        Urgency::Active => {
            source::store_busy_position(&admin, &slot, walsender, position).await.map(|()| None)
        }
        Urgency::Idle { unless_xid: Some(xid) } if xid == source::next_xid(&admin).await? => {
            return Ok(Stored::NotNeeded);
        }
        Urgency::Idle { .. } => source::store_position(&admin, &slot, Some(walsender), position).await,
    };
    if stored.is_err() {
        sleep(FAILURE_PAUSE).await;
    }
    stored.map(Stored::Yes)
}
