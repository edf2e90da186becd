//! The WAL source of `postrider run`: the slot, preceded by a backfill whenever `recover.auto` has prepared one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_postgres::Error;
use postrider_relay::{CheckId, Frame, Lsn, Watermark};

use super::backfill::BackfillSource;
use super::repair::Repair;
use super::replication::Replication;
use super::{EventSource, NoSession, SourceEvent};
use crate::config::{Config, ConfigError};
use crate::http::health::NotReady;

/// If the end of a backfill is not stored within this time, its last rows are sent again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Each session reads either the backfill or the slot, as decided when it connects.
pub(crate) struct Recovering {
    backfill: BackfillSource,
    /// Stores that the backfill is complete.
    finishing: Option<BoxFuture<'static, ()>>,
}

impl Recovering {
    pub(super) fn new(config: &Config, repair: Option<Arc<Repair>>) -> Result<Self, ConfigError> {
        let slot = Replication::new(config)?.with_repair(repair);
        Ok(Self { backfill: BackfillSource::on_slot(slot), finishing: None })
    }

    fn is_backfilling(&self) -> bool {
        self.backfill.slot.is_hold_only()
    }
}

impl EventSource for Recovering {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        if let Some(rows) = self.backfill.take_finished() {
            self.finishing = Some(Box::pin(rows.close(FINISH_TIMEOUT)));
        }
        if let Some(finishing) = &mut self.finishing {
            finishing.await;
            self.finishing = None;
            return self.backfill.slot.restart("the missing rows are sent, resuming the stream");
        }
        if self.is_backfilling() {
            return self.backfill.next(accepting).await;
        }
        let event = self.backfill.slot.next(accepting).await;
        self.backfill.follow_session(&event);
        event
    }

    fn try_next(&mut self) -> Option<Frame> {
        if self.is_backfilling() { self.backfill.try_next() } else { self.backfill.slot.try_next() }
    }

    fn check(&mut self, id: CheckId) {
        self.backfill.check(id);
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        if self.is_backfilling() {
            self.backfill.acknowledge(watermark);
        } else {
            self.backfill.slot.acknowledge(watermark);
        }
    }

    fn on_quarantine_job(&mut self) {
        self.backfill.slot.on_quarantine_job();
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        self.backfill.disconnect(why)
    }

    fn on_fenced(&mut self, error: Error) {
        self.backfill.on_fenced(error);
    }

    fn on_caught_up(&mut self) -> bool {
        self.backfill.slot.on_caught_up()
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        if self.is_backfilling() {
            return Some((NotReady::Postgres, "recovering: sending missing rows from the outbox".to_owned()));
        }
        self.backfill.slot.not_ready()
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if self.is_backfilling() {
            self.backfill.close(last, limit).await
        } else {
            self.backfill.slot.close(last, limit).await
        }
    }
}
