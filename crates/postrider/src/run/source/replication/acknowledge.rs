//! Acknowledges a position only after it is stored, so that a slot that another client has moved is always noticed.

use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_postgres::{Admin, Error, SlotStream};
use postrider_relay::{Lsn, Watermark};
use tokio::time::{sleep, timeout};
use tracing::warn;

/// The pause after finding the row locked. Waiting for the lock also delays the checks, which share the connection.
const LOCKED_PAUSE: Duration = Duration::from_secs(1);

type Store = BoxFuture<'static, Result<Option<Lsn>, Error>>;

/// The acknowledgements of one session. At most one position is being stored at a time.
pub(super) struct Acknowledger {
    /// The connection of the latest successful check.
    admin: Admin,
    slot: String,
    /// Positions up to this one are covered by what is stored.
    limit: Lsn,
    /// The highest watermark that has not been passed to the stream.
    pending: Option<Watermark>,
    storing: Option<(Watermark, Store)>,
    is_failing: bool,
}

impl Acknowledger {
    pub(super) fn new(admin: &Admin, slot: &str, limit: Lsn) -> Self {
        Self {
            admin: admin.clone(),
            slot: slot.to_owned(),
            limit,
            pending: None,
            storing: None,
            is_failing: false,
        }
    }

    pub(super) fn acknowledge(&mut self, stream: &SlotStream, watermark: Watermark) {
        self.pending = Some(watermark);
        self.proceed(stream);
    }

    /// Tries again if storing has failed.
    pub(super) fn on_checked(&mut self, stream: &SlotStream, admin: &Admin) {
        self.admin = admin.clone();
        self.proceed(stream);
    }

    fn proceed(&mut self, stream: &SlotStream) {
        if let Some(watermark) = self.pending.take_if(|watermark| watermark.lsn() <= self.limit) {
            stream.report(watermark);
        } else if let (Some(watermark), None) = (self.pending, &self.storing) {
            let (admin, slot, pid) = (self.admin.clone(), self.slot.clone(), stream.walsender_pid());
            let store = async move {
                let stored = admin.store_position(&slot, pid, watermark.lsn()).await?;
                if stored.is_none() {
                    sleep(LOCKED_PAUSE).await;
                }
                Ok(stored)
            };
            self.storing = Some((watermark, Box::pin(store)));
        }
    }

    /// Waits until a position is stored, and returns it for [`Self::on_stored`]. Cancel safe.
    pub(super) async fn stored(&mut self) -> Watermark {
        while let Some((watermark, store)) = &mut self.storing {
            let (watermark, result) = (*watermark, store.await);
            if let (Err(error), false) = (&result, self.is_failing) {
                warn!("the slot cannot advance for now: failed to {error}");
            }
            (self.storing, self.is_failing) = (None, result.is_err());
            self.limit = self.limit.max(result.ok().flatten().unwrap_or_default());
            if watermark.lsn() <= self.limit {
                return watermark;
            }
        }
        std::future::pending().await
    }

    pub(super) fn on_stored(&mut self, stream: &SlotStream, watermark: Watermark) {
        stream.report(watermark);
        self.proceed(stream);
    }

    /// Stores the last watermark of the session. Returns it if it may be acknowledged.
    pub(super) async fn finish(
        mut self,
        stream: &SlotStream,
        last: Watermark,
        limit: Duration,
    ) -> Option<Watermark> {
        self.storing = None;
        self.acknowledge(stream, last);
        if self.pending.is_none() { Some(last) } else { timeout(limit, self.stored()).await.ok() }
    }
}
