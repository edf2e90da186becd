//! Reads `postrider.existing` in pages and presents each page as one transaction of the stream.
//!
//! The `end_lsn` of these transactions, and therefore the watermark, is a page number instead of a WAL
//! position.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use postrider_relay::{Frame, Lsn, ValuePlace, Watermark};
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
use crate::source::large_row::LargeRow;
use crate::source::read_ahead::{wait_before_reading, wait_for_room};
use crate::sql::pieces::pieces;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

/// Rows per page. After a crash, the backfill resumes at the first incomplete page.
pub(super) const PAGE_ROWS: u64 = 200;
/// A page of large rows is read in parts of about this size. Each part is held in memory, so that the server never waits
/// for a relay whose buffer is full. A larger row is read by itself, in pieces.
const PART_BYTES: usize = 1024 * 1024;
/// Long enough to read a row of the largest size.
const READ_TIMEOUT: Duration = Duration::from_secs(600);
/// How many frames are read ahead. At most one of them is large.
const BUFFER_FRAMES: usize = 16;
const READ_ROWS: &str = "read the backfill rows";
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
    stream_waits_since: SystemTime,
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
            row_bytes_max: target.row_bytes_max,
        };
        let waited = admin
            .query(
                "read the age of the backfill",
                Operation::Relay,
                include_str!("age.sql"),
                &[target.slot()],
            )
            .await?;
        let waited = waited.first().and_then(|row| Duration::try_from_secs_f64(row.get("seconds")).ok());
        let mut tasks = JoinSet::new();
        tasks.spawn(reader.read());
        tasks.spawn(progress.clone().record());
        Ok(BackfillReader {
            frames: received,
            failed: None,
            _tasks: tasks,
            progress,
            logged_at: Instant::now(),
            stream_waits_since: SystemTime::now() - waited.unwrap_or_default(),
        })
    }

    /// The time since which the slot's events may have been waiting behind the backfill, even across restarts.
    pub fn stream_waits_since(&self) -> SystemTime {
        self.stream_waits_since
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
    row_bytes_max: usize,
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
        let parameters: [Parameter<'_>; 3] =
            [(&self.slot, Type::TEXT), (&from, Type::INT8), (&to, Type::INT8)];
        let (sizes, mut part_bytes) = (self.query(include_str!("row_sizes.sql"), &parameters).await?, 0);
        for row in sizes {
            let number: i64 = row.get("number");
            let bytes = usize::try_from(row.get::<_, i64>("bytes")).unwrap_or(usize::MAX);
            part_bytes += bytes;
            if bytes > PART_BYTES {
                self.send_part(from, number - 1, is_first).await?;
                self.send_large_row(number, bytes).await?;
            } else if part_bytes >= PART_BYTES {
                self.send_part(from, number, is_first).await?;
            } else {
                continue;
            }
            (from, is_first, part_bytes) = (number, false, 0);
        }
        self.send_part(from, to, is_first).await?;
        self.send(Frame::Commit { commit_lsn: self.lsn, end_lsn: Lsn(page) }).await
    }

    async fn send_large_row(&self, number: i64, bytes: usize) -> Result<(), Error> {
        wait_before_reading(&self.frames, bytes).await.map_err(|_| closed())?;
        let statement = format!(
            "select outbox, width, length(cell) as bytes, {} as piece
             from (select outbox, cardinality(cells) as width, unnest(cells) as cell from postrider.existing
                   where slot = {} and number = {number} offset 0) c",
            pieces("cell"),
            literal(&self.slot)
        );
        let (mut message, mut missing) = (LargeRow::new(bytes, self.row_bytes_max), 0);
        let length = |row: &Row, column| row.get::<_, i32>(column).cast_unsigned() as usize;
        let read = self.admin.0.client.for_each_row(&statement, &[], |row| {
            if message.out.is_empty() {
                message.begin_insert(row.get("outbox"), length(&row, "width"));
            }
            let Some(piece) = row.get::<_, Option<&[u8]>>("piece") else { return message.push_empty(b'n') };
            if missing == 0 {
                missing = length(&row, "bytes");
                message.begin_value(missing);
            }
            message.append(piece);
            missing -= piece.len();
            if missing == 0 {
                message.end_value(|| ValuePlace::Backfill { number });
            }
        });
        self.admin.with_timeout(READ_ROWS, Operation::Relay, READ_TIMEOUT, read).await?;
        if message.out.is_empty() {
            return Err(Error::outage(READ_ROWS, "a row has been deleted"));
        }
        self.send(Frame::Change(message.finish())).await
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
        self.admin.query_within(READ_ROWS, Operation::Relay, READ_TIMEOUT, statement, parameters).await
    }

    async fn send(&self, frame: Frame) -> Result<(), Error> {
        wait_for_room(&self.frames, &frame).await.map_err(|_| closed())?;
        self.frames.send(Ok(frame)).await.map_err(|_| closed())
    }
}

fn closed() -> Error {
    Error::Outage("the backfill was closed".into())
}
