//! Runs the passes that mark or delete delivered rows, and reports the rows that are left.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use postrider_config::{Config, Outbox, build};
use postrider_postgres::marking::{self, LeftOut, Marker, Pass, Purpose, Unmarked};
use postrider_postgres::{Admin, Error, RelayTarget, Server};
use postrider_relay::{KeyColumns, RowFilter};
use postrider_terminal::table::{count, escape_lines};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::pace::{PAUSE, Pace};
use super::receipt_writer::ReceiptWriter;
use crate::health::HealthState;
use crate::metrics::Metrics;
use crate::run::reuse_or_connect;
use crate::run::source::Session;

/// What the task has logged in this session, so that it does not repeat itself.
#[derive(Default)]
struct Logged {
    /// The error of the latest pass.
    error: Option<String>,
    /// Whether the warnings about the configuration are logged.
    has_warnings: bool,
}

impl Logged {
    fn warn_if_new(&mut self, Unmarked { rows, error }: &Unmarked) {
        if let Some(text) = error.as_ref().filter(|_| *error != self.error) {
            warn!(rows, "delivered rows are not being marked as published, retrying: {}", escape_lines(text));
        }
        self.error.clone_from(error);
    }
}

/// The marker of a relay, which the main loop shares with the running task. It does nothing if marking is off.
pub(crate) struct MarkerTask {
    outbox: Outbox,
    target: RelayTarget,
    filter: Option<RowFilter>,
    health_state: Arc<HealthState>,
    metrics: Arc<Metrics>,
    /// The target with all tables that the latest session reads.
    session_target: RefCell<RelayTarget>,
    /// That session's marker. It outlives the task, for the last pass.
    marker: RefCell<Rc<Mutex<Marker>>>,
    /// The rows that the latest pass has left, even if its session has ended.
    last_count: Cell<u64>,
    keys: Cell<Option<Vec<KeyColumns>>>,
}

impl MarkerTask {
    pub(crate) fn new(
        config: &Config,
        target: &RelayTarget,
        health_state: &Arc<HealthState>,
        metrics: &Arc<Metrics>,
    ) -> Self {
        metrics.set_unmarked_rows(0);
        Self {
            outbox: config.outbox.clone(),
            target: target.clone(),
            filter: RowFilter::new(build::mapping(config)),
            health_state: Arc::clone(health_state),
            metrics: Arc::clone(metrics),
            session_target: RefCell::new(target.clone()),
            marker: RefCell::default(),
            last_count: Cell::default(),
            keys: Cell::default(),
        }
    }

    /// Forgets the previous session, and returns a writer for the same tables that this task will mark.
    pub(crate) fn start_session(&self, session: &Session) -> ReceiptWriter {
        if self.outbox.marking().is_none() {
            return ReceiptWriter::default();
        }
        let target = marking::with_followed_tables(&self.target, &session.tables);
        self.marker.replace(Rc::new(Mutex::new(Marker::new(&target))));
        self.session_target.replace(target.clone());
        ReceiptWriter::new(session.server.clone(), target)
    }

    /// The keys of the tables, if they were read since the last call. A migration can change them during a session.
    pub(crate) fn take_key_columns(&self) -> Option<Vec<KeyColumns>> {
        self.keys.take()
    }

    /// Describes the rows that are left, for a relay that stops without a session.
    pub(crate) fn describe_last_count(&self) -> Option<String> {
        let rows = Some(self.last_count.get()).filter(|rows| *rows > 0)?;
        Some(format!(
            "{} had not been marked as published when this relay was last active",
            count(rows, "delivered row")
        ))
    }

    /// Periodically marks the delivered rows, if that is configured. Consecutive identical errors are logged only once.
    pub(crate) async fn run(&self, server: &Server) {
        let Self { target, health_state, .. } = self;
        if self.outbox.marking().is_none() {
            return;
        }
        let session_target = self.session_target.borrow().clone();
        let finished = || {
            health_state.read().relay.as_ref().map(|relay| relay.counters.published + relay.counters.unrouted)
        };
        let (mut connection, mut pace, mut log) = (None, Pace::new(Instant::now()), Logged::default());
        loop {
            let is_due = pace.start(Instant::now(), finished());
            let attempt = async {
                let admin = reuse_or_connect(connection.take(), server).await?;
                let mut result = None;
                if is_due || self.marker().lock().await.has_work(&admin, target).await? {
                    self.keys.set(Some(marking::key_columns(&admin, &session_target).await?));
                    result = Some(self.pass(&admin, false).await?);
                }
                connection = Some(admin);
                Ok::<_, Error>(result)
            };
            let pass = match Box::pin(attempt).await {
                Ok(Some(pass)) => pass,
                Ok(None) => {
                    sleep(PAUSE).await;
                    continue;
                }
                Err(error) => {
                    Pass { unmarked: self.after_failure(server, error.to_string()).await, ..Pass::default() }
                }
            };
            log.warn_if_new(&pass.unmarked);
            self.last_count.set(pass.unmarked.rows);
            self.report(Some(pass.unmarked.clone()));
            let pause = pace.finish(Instant::now(), &pass, connection.is_none());
            if let Some(admin) = connection.as_ref().filter(|_| !log.has_warnings) {
                log.has_warnings = Box::pin(self.log_warnings(admin)).await.is_ok();
            }
            sleep(pause).await;
        }
    }

    /// Publishes the rows that are left, or `None` if the relay is not active.
    pub(crate) fn report(&self, unmarked: Option<Unmarked>) {
        self.metrics.set_unmarked_rows(unmarked.as_ref().map_or(0, |unmarked| unmarked.rows));
        self.health_state.update_peers(|peers| peers.unmarked = unmarked);
    }

    /// Writes the last marks after the relay has stored its final position, so that a poller does not repeat those rows. Describes
    /// the rows that are left, if there may be any.
    pub(crate) async fn finish(&self, server: &Server, limit: Duration) -> Option<String> {
        self.outbox.marking()?;
        let passes = async {
            let admin = Admin::connect(server).await?;
            loop {
                let pass = self.pass(&admin, true).await?;
                if !pass.has_more {
                    return Ok::<_, Error>(pass.unmarked);
                }
            }
        };
        // A part of the time is reserved for counting the rows.
        let result = timeout(limit / 8 * 7, Box::pin(passes)).await.map_or_else(
            |_| Err("limits.drain_timeout_ms has passed".to_owned()),
            |result| result.map_err(|error| error.to_string()),
        );
        let unmarked = match result {
            Ok(unmarked) => unmarked,
            Err(cause) => timeout(limit / 8, self.after_failure(server, cause.clone()))
                .await
                .unwrap_or(Unmarked { rows: 0, error: Some(cause) }),
        };
        if unmarked == Unmarked::default() {
            return None;
        }
        let rows = if unmarked.rows == 0 {
            "the last delivered rows".to_owned()
        } else {
            count(unmarked.rows, "delivered row")
        };
        let cause = unmarked.error.as_deref().unwrap_or("a relay has not acknowledged them yet");
        Some(format!(
            "{rows} will not be marked as published until the relay runs again: {}",
            escape_lines(cause).trim_end()
        ))
    }

    fn marker(&self) -> Rc<Mutex<Marker>> {
        Rc::clone(&self.marker.borrow())
    }

    async fn pass(&self, admin: &Admin, is_last: bool) -> Result<Pass, Error> {
        let marker = self.marker();
        let mut marker = marker.lock().await;
        let result = Box::pin(marker.pass(admin, &self.target, self.filter.as_ref(), is_last)).await;
        self.metrics.count_left_out_rows(marker.take_left_out_count());
        result
    }

    /// Counts the receipts on a new connection, after a pass has failed with `error`.
    async fn after_failure(&self, server: &Server, error: String) -> Unmarked {
        let read = async { Unmarked::read(&Admin::connect(server).await?, self.target.slot()).await };
        let known = Box::pin(read).await.ok().flatten().or_else(|| self.health_state.peers().unmarked);
        Unmarked { error: Some(error), ..known.unwrap_or_default() }
    }

    async fn log_warnings(&self, admin: &Admin) -> Result<(), Error> {
        let Self { target, filter, .. } = self;
        let mut problems = marking::check_partition_keys(admin, target).await?;
        problems.extend(marking::check_mark_times(admin, target).await.unwrap_or_default());
        problems.extend(marking::check_pending_indexes(admin, target).await.unwrap_or_default());
        problems.extend(marking::bypassed_archive(target));
        if Marker::expects_left_out_rows(admin, target.slot()).await? {
            let left_out = LeftOut::find(admin, target, filter.as_ref(), Purpose::Warning).await?;
            problems.extend(left_out.iter().map(LeftOut::problem));
        }
        for problem in problems {
            warn!("{problem}");
        }
        for (what, why) in self.outbox.joined_marks() {
            warn!("{what}: {why}");
        }
        Ok(())
    }
}
