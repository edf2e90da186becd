//! Stores the keys of sent rows before their events are acknowledged, so that the rows are marked even after a crash.
//!
//! Every watermark passes through the [`ReceiptWriter`] on its way to the source. If a session ends before a receipt is stored,
//! its event is not acknowledged, and the next session sends it again.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use postrider_postgres::internal::marking;
use postrider_postgres::{Admin, Error, RelayTarget, Server};
use postrider_relay::Watermark;
use postrider_relay::internal::{KeyColumns, SentRow};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::run::reuse_or_connect;
use crate::run::source::Session;

/// This many rows are written without waiting for a watermark, which one failing event can hold back for hours.
const WRITE_AT: usize = 5000;
/// Reading pauses while this many rows are waiting, which bounds their memory to about 15 MB.
const QUEUED_MAX: usize = 100_000;
/// How long delivery waits for [`marking::prepare`]. The marker repeats that work.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(3);
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// What the main loop must pass on after a step of the writer.
#[derive(Default)]
pub(in crate::run) struct Written {
    /// The keys of the tables, for the state machine.
    pub(in crate::run) keys: Vec<KeyColumns>,
    /// The rows that the marker must remember, because the schema or the role does not allow receipts.
    pub(in crate::run) unstored: Vec<SentRow>,
}

/// A running step, and how many queued rows it covers. It returns the connection for reuse.
type Step = (usize, LocalBoxFuture<'static, Result<(Option<Admin>, Written), Error>>);

/// The receipts of one session. The default value lets every watermark pass, as is right if marking is off.
#[derive(Default)]
pub(in crate::run) struct ReceiptWriter {
    session: Option<(Server, RelayTarget)>,
    connection: Option<Admin>,
    /// The state machine does not know the tables' keys yet.
    lacks_keys: bool,
    queued: Vec<SentRow>,
    /// The latest watermark that the running step does not cover.
    latest: Option<Watermark>,
    /// The watermark that may be acknowledged if the running step succeeds.
    covered: Option<Watermark>,
    /// The latest watermark whose receipts are stored, and whether the caller has yet to take it.
    stored: (Option<Watermark>, bool),
    running: Option<Step>,
    error: Option<String>,
}

impl ReceiptWriter {
    pub(in crate::run) fn new(target: &RelayTarget, session: &Session) -> Self {
        let session = Some((session.server.clone(), marking::with_followed_tables(target, &session.tables)));
        Self { session, lacks_keys: true, ..Self::default() }
    }

    /// Whether the relay may begin to read events, from the source or from the quarantine table.
    pub(in crate::run) fn is_prepared(&self) -> bool {
        !self.lacks_keys
    }

    pub(in crate::run) fn has_room(&self) -> bool {
        self.queued.len() < QUEUED_MAX
    }

    /// Whether every watermark has been passed on.
    pub(in crate::run) fn is_idle(&self) -> bool {
        self.latest.is_none() && self.covered.is_none()
    }

    /// The number of sent rows that have no receipt yet.
    pub(in crate::run) fn queued_rows(&self) -> u64 {
        self.queued.len() as u64
    }

    /// Why the last step has failed, if it has.
    pub(in crate::run) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Queues the sent rows, and a watermark that covers no other unstored row.
    pub(in crate::run) fn add(&mut self, rows: Vec<SentRow>, watermark: Option<Watermark>) {
        self.queued.extend(rows);
        self.latest = watermark.or(self.latest);
        if self.queued.is_empty() && self.latest.is_some() {
            self.stored = (self.latest.take(), true);
        }
    }

    /// Returns each watermark that may be acknowledged, once.
    pub(in crate::run) fn take_watermark(&mut self) -> Option<Watermark> {
        self.stored.0.filter(|_| std::mem::take(&mut self.stored.1))
    }

    /// The highest watermark that may be acknowledged.
    pub(in crate::run) fn last_watermark(&self) -> Option<Watermark> {
        self.stored.0
    }

    /// Performs the next step, or waits forever if there is none. A step that fails is repeated by the next call. Cancel safe.
    pub(in crate::run) async fn next(&mut self) -> Written {
        if self.running.is_none() {
            self.running = self.start();
        }
        let Some((rows, step)) = &mut self.running else { return std::future::pending().await };
        let (rows, result) = (*rows, step.await);
        self.running = None;
        let covered = self.covered.take();
        match result {
            Ok((connection, written)) => {
                (self.connection, self.lacks_keys, self.error) = (connection, false, None);
                self.queued.drain(..rows);
                if covered.is_some() {
                    self.stored = (covered, true);
                }
                written
            }
            Err(error) => {
                self.latest = self.latest.or(covered);
                let text = format!("the sent rows cannot be recorded, so no event is acknowledged: {error}");
                if self.error.as_ref() != Some(&text) {
                    warn!("{text}");
                }
                self.error = Some(text);
                Written::default()
            }
        }
    }

    fn start(&mut self) -> Option<Step> {
        if !self.lacks_keys && self.latest.is_none() && self.queued.len() < WRITE_AT {
            return None;
        }
        let (server, target) = self.session.clone()?;
        let (connection, rows) = (self.connection.take(), self.queued.clone());
        let (lacks_keys, has_failed) = (self.lacks_keys, self.error.is_some());
        self.covered = self.latest.take();
        let step = async move {
            if has_failed {
                sleep(FAILURE_PAUSE).await;
            }
            let admin = reuse_or_connect(connection, &server).await?;
            if lacks_keys {
                return Box::pin(prepare(admin, &target)).await;
            }
            if !marking::keeps_receipts(&admin).await? {
                return Ok((Some(admin), Written { unstored: rows, ..Written::default() }));
            }
            marking::write_receipts(&admin, target.slot(), &rows).await?;
            Ok((Some(admin), Written::default()))
        };
        Some((self.queued.len(), Box::pin(step)))
    }
}

async fn prepare(admin: Admin, target: &RelayTarget) -> Result<(Option<Admin>, Written), Error> {
    let keys = marking::key_columns(&admin, target).await?;
    let result = timeout(PREPARE_TIMEOUT, marking::prepare(&admin, target)).await;
    debug!(?result, "prepared the marking of published rows");
    Ok((matches!(result, Ok(Ok(()))).then_some(admin), Written { keys, ..Written::default() }))
}
