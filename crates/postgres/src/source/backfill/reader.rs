//! Reads `postrider.existing` in pages and presents each page as one transaction of the stream.
//!
//! The `end_lsn` of these transactions, and therefore the watermark, is a page number instead of a WAL
//! position.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use postrider_relay::{Frame, Lsn, Watermark};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight;
use crate::source::backfill::frames;
use crate::source::read_ahead::wait_for_room;
use crate::sql::target::RelayTarget;

/// Rows per page. After a crash, the backfill resumes at the first incomplete page.
pub(super) const PAGE_ROWS: u64 = 200;
/// A page of large rows is read in parts of about this size. Each part is held in memory, so that the server never waits
/// for a relay whose buffer is full.
const PART_BYTES: i64 = 1024 * 1024;
/// Long enough to read a row of the largest size.
const READ_TIMEOUT: Duration = Duration::from_secs(600);
/// How many frames are read ahead. At most one of them is large. With this number, a large frame fills a part by itself, so
/// the next part is queried while that frame waits.
const BUFFER_FRAMES: usize = 16;
/// How often progress is stored.
const RECORD_EVERY: Duration = Duration::from_millis(200);
/// How often progress is logged.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// A stream of frames for the rows of a backfill.
pub struct BackfillReader {
    frames: mpsc::Receiver<Result<Frame, Error>>,
    /// An error that [`Self::try_next`] received, kept for [`Self::next`].
    failed: Option<Error>,
    /// The tasks that read rows and store progress. Dropping the set aborts them.
    _tasks: JoinSet<()>,
    progress: Progress,
    logged_at: Instant,
}

/// Backfill progress, shared with the task that stores it.
#[derive(Clone)]
struct Progress {
    admin: Admin,
    slot: String,
    rows: u64,
    /// The number of completed pages.
    pages: Arc<AtomicU64>,
}

impl BackfillReader {
    /// Resumes from the stored progress. The caller must hold the slot.
    pub async fn open(admin: &Admin, target: &RelayTarget) -> Result<BackfillReader, Error> {
        let inspection = preflight::inspect(admin, target).await?;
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
        Ok(BackfillReader {
            frames: received,
            failed: None,
            _tasks: tasks,
            progress,
            logged_at: Instant::now(),
        })
    }

    /// Returns the next frame, or waits forever after the last one. Cancel safe.
    pub async fn next(&mut self) -> Result<Frame, Error> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }
        match self.frames.recv().await {
            Some(frame) => frame,
            None => std::future::pending().await,
        }
    }

    /// Returns a buffered frame without waiting.
    pub fn try_next(&mut self) -> Option<Frame> {
        self.frames.try_recv().ok()?.map_err(|error| self.failed = Some(error)).ok()
    }

    /// Acknowledges the pages up to the watermark.
    pub fn report(&mut self, watermark: Watermark) {
        let Lsn(pages) = watermark.lsn();
        self.progress.pages.fetch_max(pages, Ordering::Relaxed);
        if self.logged_at.elapsed() >= LOG_EVERY && !self.is_sent() {
            self.logged_at = Instant::now();
            // The reader does not know which of the other rows were sent, quarantined or filtered.
            let Progress { rows, .. } = self.progress;
            tracing::info!("existing rows: {} of {rows} remain", rows - self.progress.sent());
        }
    }

    /// Whether every row is delivered or quarantined.
    pub fn is_sent(&self) -> bool {
        self.progress.pages.load(Ordering::Relaxed) >= self.progress.last_page()
    }

    /// Stores the final progress.
    pub async fn close(self, limit: Duration) {
        match timeout(limit, self.progress.write()).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => tracing::warn!("failed to {e}; the last rows will be sent again"),
            Err(_) => {
                tracing::warn!("storing the backfill progress timed out; the last rows will be sent again");
            }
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
        let (what, statement) = ("store the backfill progress", include_str!("store_progress.sql"));
        let sent = self.sent().to_string();
        self.admin.execute_with(what, Operation::Relay, statement, &[&self.slot, &sent]).await.map(drop)
    }

    /// Stores progress periodically until the task is aborted.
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

/// The task that fetches pages.
struct Reader {
    admin: Admin,
    slot: String,
    /// The commit LSN that all backfill rows share.
    lsn: Lsn,
    pages: std::ops::RangeInclusive<u64>,
    frames: mpsc::Sender<Result<Frame, Error>>,
}

impl Reader {
    async fn read(self) {
        for page in self.pages.clone() {
            if let Err(error) = self.page(page).await {
                // The receiver may be gone already.
                let _ = self.frames.send(Err(error)).await;
                return;
            }
        }
    }

    /// Sends one page as a transaction. The first page also carries the Relation messages.
    async fn page(&self, page: u64) -> Result<(), Error> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let committed_us = i64::try_from(now.as_micros()).unwrap_or(i64::MAX);
        let (from, to) = ((page - 1) * PAGE_ROWS, page * PAGE_ROWS);
        self.send(Frame::Begin { commit_lsn: self.lsn, committed_us }).await?;
        self.send(Frame::Skip(u32::try_from(from).unwrap_or(u32::MAX))).await?;
        let (mut from, to) = (from.cast_signed(), to.cast_signed());
        let mut is_first = page == *self.pages.start();
        for end in self.ends_of_parts(from, to).await? {
            self.send_part(from, end, is_first).await?;
            (from, is_first) = (end, false);
        }
        self.send(Frame::Commit { commit_lsn: self.lsn, end_lsn: Lsn(page) }).await
    }

    /// Divides the rows after `from` and up to `to` into parts, and returns the last number of each.
    async fn ends_of_parts(&self, from: i64, to: i64) -> Result<Vec<i64>, Error> {
        let parameters: [Parameter<'_>; 3] =
            [(&self.slot, Type::TEXT), (&from, Type::INT8), (&to, Type::INT8)];
        let (mut ends, mut bytes) = (Vec::new(), 0);
        for row in self.query(include_str!("row_sizes.sql"), &parameters).await? {
            bytes += row.get::<_, i64>("bytes");
            if bytes >= PART_BYTES {
                ends.push(row.get("number"));
                bytes = 0;
            }
        }
        ends.push(to);
        Ok(ends)
    }

    async fn send_part(&self, from: i64, to: i64, is_first: bool) -> Result<(), Error> {
        let parameters: [Parameter<'_>; 4] =
            [(&self.slot, Type::TEXT), (&from, Type::INT8), (&to, Type::INT8), (&is_first, Type::BOOL)];
        for row in self.query(include_str!("page.sql"), &parameters).await? {
            self.send(frames::of_copy(&row)).await?;
        }
        Ok(())
    }

    async fn query(&self, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        self.admin
            .query_within("read the backfill rows", Operation::Relay, READ_TIMEOUT, statement, parameters)
            .await
    }

    async fn send(&self, frame: Frame) -> Result<(), Error> {
        let closed = || Error::Outage("the backfill was closed".into());
        wait_for_room(&self.frames, &frame).await.map_err(|_| closed())?;
        self.frames.send(Ok(frame)).await.map_err(|_| closed())
    }
}
