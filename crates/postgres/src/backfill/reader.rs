//! Reads the list page by page, each page as a transaction of the stream.
//!
//! What is reported of it are pages, and not positions of the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::TryStreamExt;
use postrider_relay::{Frame, Lsn, Watermark};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::{ToSql, Type};

use super::frames;
use crate::connect::admin::Admin;
use crate::connect::sqlstate::{self, Operation};
use crate::error::Error;
use crate::target::{RelayTarget, literal};

/// Rows in a page: a kill repeats what was sent behind the first page that is not all sent.
const PAGE_ROWS: u64 = 200;
/// Frames between the reader and us; each may be large, so that this is small.
const BUFFER_FRAMES: usize = 16;
/// How often it is written down how far it is.
const RECORD_EVERY: Duration = Duration::from_millis(200);
/// How often that is logged.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// The rows that are to be sent before anything of the slot, as frames.
pub struct BackfillReader {
    frames: mpsc::Receiver<Result<Frame, Error>>,
    /// The error that [`BackfillReader::try_next`] met.
    failed: Option<Error>,
    /// The tasks that read and record; aborted with the value.
    _tasks: JoinSet<()>,
    progress: Progress,
    told: Instant,
}

/// How far the sending is.
#[derive(Clone)]
struct Progress {
    admin: Admin,
    slot: String,
    rows: u64,
    /// Pages that are sent.
    pages: Arc<AtomicU64>,
}

impl BackfillReader {
    /// Goes on where the last sending was seen to be. For who holds the slot.
    pub async fn open(admin: &Admin, target: &RelayTarget) -> Result<BackfillReader, Error> {
        let inspection = admin.inspect(target).await?;
        let (rows, sent) = inspection.backfill().map_or((0, 0), |existing| (existing.rows, existing.sent));
        let pages = if sent >= rows { rows.div_ceil(PAGE_ROWS) } else { sent / PAGE_ROWS };
        let progress = Progress {
            admin: admin.clone(),
            slot: target.slot().to_owned(),
            rows,
            pages: Arc::new(AtomicU64::new(pages)),
        };
        let (frames, received) = mpsc::channel(BUFFER_FRAMES);
        let reader = Reader {
            admin: admin.second_connection().await?,
            slot: target.slot().to_owned(),
            lsn: inspection.record.and_then(|record| record.existing_lsn).unwrap_or_default(),
            pages: pages + 1..=progress.last_page(),
            frames,
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(reader.read());
        tasks.spawn(progress.clone().record());
        Ok(BackfillReader { frames: received, failed: None, _tasks: tasks, progress, told: Instant::now() })
    }

    /// The next frame; behind the last one it waits for ever. Cancel safe.
    pub async fn next(&mut self) -> Result<Frame, Error> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        match self.frames.recv().await {
            Some(frame) => frame,
            None => std::future::pending().await,
        }
    }

    /// A frame that is there already.
    pub fn try_next(&mut self) -> Option<Frame> {
        match self.frames.try_recv().ok()? {
            Ok(frame) => Some(frame),
            Err(error) => {
                self.failed = Some(error);
                None
            }
        }
    }

    /// All rows up to here are settled.
    pub fn report(&mut self, watermark: Watermark) {
        let Lsn(pages) = watermark.lsn();
        self.progress.pages.fetch_max(pages, Ordering::Relaxed);
        if self.told.elapsed() >= TELL_EVERY || self.is_sent() {
            self.told = Instant::now();
            tracing::info!("existing rows: {} of {} sent", self.progress.sent(), self.progress.rows);
        }
    }

    /// Whether all are settled.
    pub fn is_sent(&self) -> bool {
        self.progress.pages.load(Ordering::Relaxed) >= self.progress.last_page()
    }

    /// Writes down how far it is.
    pub async fn close(self, limit: Duration) {
        match timeout(limit, self.progress.write()).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => tracing::warn!("failed to {e}; the last rows are sent again"),
            Err(_) => tracing::warn!("Postgres did not store how far it is; the last rows are sent again"),
        }
    }
}

impl Progress {
    fn last_page(&self) -> u64 {
        self.rows.div_ceil(PAGE_ROWS)
    }

    fn sent(&self) -> u64 {
        (self.pages.load(Ordering::Relaxed) * PAGE_ROWS).min(self.rows)
    }

    async fn write(&self) -> Result<(), Error> {
        let (sent, slot) = (self.sent(), literal(&self.slot));
        let statement = format!("update postrider.relay set existing_sent = {sent} where slot = {slot}");
        self.admin.batch("record what is sent", Operation::Relay, &statement).await
    }

    /// Writes it down now and then, for as long as it is wanted.
    async fn record(self) {
        let mut recorded = self.sent();
        loop {
            sleep(RECORD_EVERY).await;
            let sent = self.sent();
            if sent > recorded && self.write().await.is_ok() {
                recorded = sent;
            }
        }
    }
}

/// The task that reads.
struct Reader {
    admin: Admin,
    slot: String,
    /// The place of all rows in the log.
    lsn: Lsn,
    pages: std::ops::RangeInclusive<u64>,
    frames: mpsc::Sender<Result<Frame, Error>>,
}

/// Nobody wants the frames any more.
struct Unwanted;

impl Reader {
    async fn read(self) {
        for page in self.pages.clone() {
            match self.page(page).await {
                Ok(Ok(())) => {}
                Ok(Err(Unwanted)) => return,
                Err(error) => {
                    // Nobody may be there to hear it.
                    let _ = self.frames.send(Err(error)).await;
                    return;
                }
            }
        }
    }

    /// Sends a page as one transaction; the tables are described in the first.
    async fn page(&self, page: u64) -> Result<Result<(), Unwanted>, Error> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let committed_us = i64::try_from(now.as_micros()).unwrap_or(i64::MAX);
        let (from, to) = ((page - 1) * PAGE_ROWS, page * PAGE_ROWS);
        let mut wanted = self.send(Frame::Begin { commit_lsn: self.lsn, committed_us }).await;
        wanted = wanted.and(self.send(Frame::Skip(u32::try_from(from).unwrap_or(u32::MAX))).await);
        let descriptions = if page == *self.pages.start() { "or number <= 0" } else { "" };
        let statement = format!(
            "select outbox, types, cells from postrider.existing
             where slot = {} and (number > {from} and number <= {to} {descriptions}) order by number",
            literal(&self.slot)
        );
        let none: [(&(dyn ToSql + Sync), Type); 0] = [];
        let failed = |e: tokio_postgres::Error| {
            sqlstate::sql("read the list of rows", Operation::Relay, &e, &self.admin.0.server)
        };
        let rows = self.admin.0.client.query_typed_raw(&statement, none).await.map_err(failed)?;
        let mut rows = std::pin::pin!(rows);
        // No limit of its own: whoever holds the slot finds out when the server does not answer, and ends this task.
        while wanted.is_ok()
            && let Some(row) = rows.try_next().await.map_err(failed)?
        {
            let (outbox, types): (u32, Option<Vec<u32>>) = (row.get(0), row.get(1));
            let frame = match types {
                Some(types) => frames::relation(outbox, &row.get::<_, Vec<&[u8]>>(2), &types),
                None => frames::insert(outbox, &row.get::<_, Vec<Option<&[u8]>>>(2)),
            };
            wanted = self.send(frame).await;
        }
        Ok(wanted.and(self.send(Frame::Commit { commit_lsn: self.lsn, end_lsn: Lsn(page) }).await))
    }

    async fn send(&self, frame: Frame) -> Result<(), Unwanted> {
        self.frames.send(Ok(frame)).await.map_err(|_| Unwanted)
    }
}
