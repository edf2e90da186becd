//! Sends a backfill ahead of the replication stream. A backfill consists of outbox rows that the slot will never
//! stream, copied to `postrider.existing`.
//!
//! A backfill session holds the slot without reading it. That keeps other relays in standby, so that newer events
//! cannot overtake the backfill. Its positions are page numbers and are never acknowledged to the slot.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_postgres::{BackfillReader, Error};
use postrider_relay::{CheckId, Frame, Lsn, Watermark};

use super::repair::Repair;
use super::replication::Replication;
use super::{EventSource, NoSession, SourceEvent};
use crate::config::{Config, ConfigError};
use crate::health::NotReady;

/// If the end of a backfill is not stored within this time, its last rows are sent again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Each session reads either the backfill or the slot, as decided when it connects.
pub(crate) struct BackfillSource {
    slot: Replication,
    reader: Reader,
    /// Whether the source continues with the slot after a backfill, instead of finishing.
    then_stream: bool,
    /// Stores that the backfill is complete.
    finishing: Option<BoxFuture<'static, ()>>,
}

enum Reader {
    Closed,
    Opening(BoxFuture<'static, Result<BackfillReader, Error>>),
    Open(Box<BackfillReader>),
}

impl Reader {
    /// Cancel safe.
    async fn next(&mut self) -> Result<Frame, Error> {
        loop {
            match self {
                Self::Closed => std::future::pending().await,
                Self::Opening(opening) => *self = Self::Open(Box::new(opening.await?)),
                Self::Open(rows) => return rows.next().await,
            }
        }
    }
}

impl BackfillSource {
    /// Creates a source that sends the pending backfill and then finishes.
    pub(crate) fn new(config: &Config) -> Result<Self, ConfigError> {
        let slot = Replication::new(config)?.for_backfill();
        Ok(Self { slot, reader: Reader::Closed, then_stream: false, finishing: None })
    }

    /// Creates the WAL source of `postrider run`: the slot, preceded by a backfill whenever `repair` has prepared one.
    pub(super) fn then_stream(config: &Config, repair: Option<Arc<Repair>>) -> Result<Self, ConfigError> {
        let slot = Replication::new(config)?.with_repair(repair);
        Ok(Self { slot, reader: Reader::Closed, then_stream: true, finishing: None })
    }

    /// Opens the reader when a backfill session starts, and closes it when the session ends.
    fn follow_session(&mut self, event: &SourceEvent) {
        match event {
            SourceEvent::Connected(_) if self.slot.is_backfilling() => {
                let (admin, target) = self.slot.connection().expect("a new session has a connection");
                self.reader =
                    Reader::Opening(Box::pin(async move { BackfillReader::open(&admin, &target).await }));
            }
            SourceEvent::Disconnected(_) | SourceEvent::Fatal(_) => self.reader = Reader::Closed,
            _ => {}
        }
    }

    /// Takes the reader once all its rows are acknowledged.
    fn take_finished(&mut self) -> Option<Box<BackfillReader>> {
        match std::mem::replace(&mut self.reader, Reader::Closed) {
            Reader::Open(rows) if rows.is_sent() => return Some(rows),
            other => self.reader = other,
        }
        None
    }
}

impl EventSource for BackfillSource {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        if self.then_stream
            && let Some(rows) = self.take_finished()
        {
            self.finishing = Some(Box::pin(rows.close(FINISH_TIMEOUT)));
        }
        if let Some(finishing) = &mut self.finishing {
            finishing.await;
            self.finishing = None;
            return self.slot.restart("the missing rows are sent, resuming the stream");
        }
        let event = if self.slot.is_backfilling() {
            tokio::select! {
                biased;
                event = self.slot.next(false) => event,
                frame = self.reader.next(), if accepting => {
                    frame.map_or_else(|error| self.slot.fail(error), SourceEvent::Frame)
                }
            }
        } else {
            self.slot.next(accepting).await
        };
        self.follow_session(&event);
        event
    }

    fn try_next(&mut self) -> Option<Frame> {
        if !self.slot.is_backfilling() {
            return self.slot.try_next();
        }
        let Reader::Open(rows) = &mut self.reader else { return None };
        rows.try_next()
    }

    fn check(&mut self, id: CheckId) {
        self.slot.check(id);
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        if !self.slot.is_backfilling() {
            self.slot.acknowledge(watermark);
        } else if let Reader::Open(rows) = &mut self.reader {
            rows.report(watermark);
        }
    }

    fn on_quarantine_job(&mut self) {
        self.slot.on_quarantine_job();
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        self.reader = Reader::Closed;
        self.slot.disconnect(why)
    }

    fn on_fenced(&mut self, error: Error) {
        self.slot.on_fenced(error);
    }

    fn on_caught_up(&mut self) -> bool {
        self.slot.on_caught_up()
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        if self.slot.is_backfilling() {
            return Some((NotReady::Postgres, "recovering: sending missing rows from the outbox".to_owned()));
        }
        self.slot.not_ready()
    }

    fn is_finished(&self) -> bool {
        let is_sent = matches!(&self.reader, Reader::Open(rows) if rows.is_sent());
        !self.then_stream && (is_sent || self.slot.backfill_sent_elsewhere)
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if !self.slot.is_backfilling() {
            return self.slot.close(last, limit).await;
        }
        let Reader::Open(rows) = self.reader else { return None };
        rows.close(limit).await;
        self.slot.close(None, limit).await;
        last.map(Watermark::lsn)
    }
}
