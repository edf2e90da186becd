//! The event source for a backfill: outbox rows that the slot will never stream, copied to `postrider.existing`.
//!
//! It holds the replication slot without reading it. That keeps other relays in standby, so that newer events
//! cannot overtake the backfill.

use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_postgres::{BackfillReader, Error};
use postrider_relay::{CheckId, Frame, Lsn, Watermark};

use super::replication::Replication;
use super::{EventSource, NoSession, SourceEvent};
use crate::config::{Config, ConfigError};

/// Reads the pending backfill. Its positions are page numbers and are never acknowledged to the slot.
pub(crate) struct BackfillSource {
    pub(super) slot: Replication,
    reader: Reader,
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
    pub(crate) fn new(config: &Config) -> Result<Self, ConfigError> {
        Ok(Self::on_slot(Replication::new(config)?.hold_only()))
    }

    pub(super) fn on_slot(slot: Replication) -> Self {
        Self { slot, reader: Reader::Closed }
    }

    /// Opens the reader when a backfill session starts, and closes it when the session ends.
    pub(super) fn follow_session(&mut self, event: &SourceEvent) {
        match event {
            SourceEvent::Connected(_) if self.slot.is_hold_only() => {
                let (admin, target) = self.slot.connection().expect("a new session has a connection");
                self.reader =
                    Reader::Opening(Box::pin(async move { BackfillReader::open(&admin, &target).await }));
            }
            SourceEvent::Disconnected(_) | SourceEvent::Fatal(_) => self.reader = Reader::Closed,
            _ => {}
        }
    }

    /// Takes the reader once all its rows are acknowledged.
    pub(super) fn take_finished(&mut self) -> Option<Box<BackfillReader>> {
        match std::mem::replace(&mut self.reader, Reader::Closed) {
            Reader::Open(rows) if rows.is_sent() => return Some(rows),
            other => self.reader = other,
        }
        None
    }
}

impl EventSource for BackfillSource {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        let event = tokio::select! {
            biased;
            event = self.slot.next(false) => event,
            frame = self.reader.next(), if accepting => {
                frame.map_or_else(|error| self.slot.fail(error), SourceEvent::Frame)
            }
        };
        self.follow_session(&event);
        event
    }

    fn try_next(&mut self) -> Option<Frame> {
        let Reader::Open(rows) = &mut self.reader else { return None };
        rows.try_next()
    }

    fn check(&mut self, id: CheckId) {
        self.slot.check(id);
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        if let Reader::Open(rows) = &mut self.reader {
            rows.report(watermark);
        }
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        self.reader = Reader::Closed;
        self.slot.disconnect(why)
    }

    fn on_fenced(&mut self, error: Error) {
        self.slot.on_fenced(error);
    }

    fn is_finished(&self) -> bool {
        self.slot.backfill_sent_elsewhere || matches!(&self.reader, Reader::Open(rows) if rows.is_sent())
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        let Reader::Open(rows) = self.reader else { return None };
        rows.close(limit).await;
        self.slot.close(None, limit).await;
        last.map(Watermark::lsn)
    }
}
