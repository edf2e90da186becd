//! The polling source: reads `postrider.captured` and presents it as a stream of frames. `sql/polling.sql`
//! explains how rows get there.
//!
//! A session has two tasks, each with its own connection. [`rounds`] keeps the [`Lease`], stores acknowledgements and
//! decides up to which number it is safe to read. [`reader`] reads up to that number when the relay has room. A full
//! relay therefore keeps its lease.

pub(crate) mod dropped_schema;
mod large_record;
pub(crate) mod lease;
pub(crate) mod reader;
mod rounds;
pub(crate) mod trigger_versions;

use std::time::Duration;

use postrider_relay::{FollowedTable, Frame, Lsn, Watermark};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::error::Error;
use lease::Lease;
use reader::Reader;
use rounds::{Acknowledged, Horizon};
use trigger_versions::TriggerVersions;

/// The captured events of one relay, from its acknowledged position on. Each event is a transaction of its own.
///
/// Dropping the stream abandons the lease. Drop it after any error.
pub struct PollStream {
    pages: mpsc::Receiver<Vec<Frame>>,
    page: std::vec::IntoIter<Frame>,
    /// The number of the last event that has begun to be passed on.
    read: i64,
    lease: Lease,
    acknowledged: watch::Sender<Acknowledged>,
    /// When the acknowledged position last advanced, or the session began.
    advanced: Instant,
    horizon: watch::Receiver<Horizon>,
    /// The tasks end only with an error, except that the rounds succeed once they have released the lease.
    tasks: JoinSet<Result<(), Error>>,
}

impl PollStream {
    /// Starts polling every `interval`. `tables` comes from [`crate::PollerFacts::followed_tables`]. If `end` is set,
    /// only lower positions are read. If `triggers` is set, nothing is read after one of them has changed.
    /// `row_bytes_max` is that of the [`crate::RelayTarget`].
    pub async fn start(
        mut lease: Lease,
        interval: Duration,
        tables: Vec<FollowedTable>,
        end: Option<Lsn>,
        triggers: Option<TriggerVersions>,
        row_bytes_max: usize,
    ) -> Result<Self, Error> {
        let reader = Reader::new(lease.on_new_connection().await?, tables, end, triggers, row_bytes_max);
        drop(lease.keeper.take());
        let acknowledged = watch::Sender::new(Acknowledged { below: lease.confirmed, is_final: false });
        let (set_horizon, horizon) = watch::channel(Horizon::new(lease.confirmed - 1));
        let (send_page, pages) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        tasks.spawn(rounds::run(lease.clone(), interval, acknowledged.subscribe(), set_horizon));
        tasks.spawn(reader.run(horizon.clone(), send_page));
        Ok(Self {
            pages,
            page: Vec::new().into_iter(),
            read: 0,
            lease,
            acknowledged,
            advanced: Instant::now(),
            horizon,
            tasks,
        })
    }

    /// Waits for an error or, if `accepting` is true, for the next frame. Returns `None` once a trigger has changed. Cancel safe.
    pub async fn next(&mut self, accepting: bool) -> Result<Option<Frame>, Error> {
        loop {
            if accepting && let Some(frame) = self.try_next() {
                return Ok(Some(frame));
            }
            tokio::select! {
                biased;
                ended = self.tasks.join_next() => return Err(match ended {
                    Some(Ok(Err(error))) => error,
                    Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    _ => Error::Outage("polling has stopped".into()),
                }),
                page = self.pages.recv(), if accepting => match page {
                    Some(page) => self.page = page.into_iter(),
                    None if self.horizon.has_changed().is_ok() => return Ok(None),
                    // The rounds have ended, and the other branch is about to say why.
                    None => tokio::task::yield_now().await,
                },
            }
        }
    }

    /// Returns a frame that is available without waiting.
    pub fn try_next(&mut self) -> Option<Frame> {
        let frame = self.page.next()?;
        if let Frame::Begin { commit_lsn, .. } = &frame {
            self.read = commit_lsn.0.cast_signed();
        }
        Some(frame)
    }

    /// Ends the session so that the next one can send the rows of a gap ahead of the events that this one has not passed on.
    pub async fn give_way(mut self) -> Result<(), Error> {
        self.tasks.shutdown().await;
        self.lease.give_back(self.read).await
    }

    /// Acknowledges the events below the watermark. The next round deletes their rows.
    pub fn report(&mut self, watermark: Watermark) {
        if watermark.lsn() > self.acknowledged() {
            self.advanced = Instant::now();
        }
        let below = watermark.lsn().0.cast_signed();
        self.acknowledged.send_modify(|acknowledged| acknowledged.below = acknowledged.below.max(below));
    }

    /// The highest position acknowledged so far. It may not be stored yet.
    pub fn acknowledged(&self) -> Lsn {
        Lsn(self.acknowledged.borrow().below.cast_unsigned())
    }

    /// How long no event has been acknowledged.
    pub fn unchanged_for(&self) -> Duration {
        self.advanced.elapsed()
    }

    /// Describes the open transactions that have held up committed events for longer than `limit`.
    pub fn blocked_by(&self, limit: Duration) -> Option<String> {
        self.horizon.borrow().blocked_by(limit)
    }

    /// Stores the acknowledged position and releases the lease. Returns that position if this took less than `limit`.
    pub async fn close(mut self, limit: Duration) -> Option<Lsn> {
        self.acknowledged.send_modify(|acknowledged| acknowledged.is_final = true);
        // The reader may fail first, because the lease is gone.
        let released = async {
            while !matches!(self.tasks.join_next().await?, Ok(Ok(()))) {}
            Some(self.acknowledged())
        };
        timeout(limit, released).await.ok()?
    }
}
