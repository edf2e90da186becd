//! Runs the passes that mark or delete delivered rows, and reports the rows that are left.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use postrider_postgres::internal::marking::{self, LeftOut, Marker, Pass, Purpose, REMEMBERED_MAX, Unmarked};
use postrider_postgres::{Admin, Error, Server};
use postrider_relay::RowFilter;
use postrider_relay::internal::{KeyColumns, SentRow};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::config::build;
use crate::output::table::{count, escape, escape_lines};
use crate::run::maintenance::Context;
use crate::run::reuse_or_connect;

/// The minimum pause between two passes.
const PAUSE: Duration = Duration::from_secs(2);

/// A table without a key needs passes even if there is no receipt. While they mark nothing, their pause doubles up to this value.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// What the task shares with the main loop and with the last pass.
#[derive(Default)]
pub(in crate::run) struct Memory {
    marker: Mutex<Marker>,
    /// The sent rows without a receipt that the marker has not taken yet.
    sent: RefCell<Vec<SentRow>>,
    /// The rows that the latest pass has left, even if its session has ended.
    last_count: Cell<u64>,
    pub(in crate::run) keys: Cell<Option<Vec<KeyColumns>>>,
}

impl Memory {
    pub(in crate::run) fn add(&self, rows: Vec<SentRow>) {
        let mut sent = self.sent.borrow_mut();
        if sent.len() < REMEMBERED_MAX {
            sent.extend(rows);
        }
    }

    /// Describes the rows that are left, for a relay that stops without a session.
    pub(in crate::run) fn describe_last_count(&self) -> Option<String> {
        let rows = Some(self.last_count.get()).filter(|rows| *rows > 0)?;
        Some(format!(
            "{} had not been marked as published when this relay was last active",
            count(rows, "delivered row")
        ))
    }

    /// Starts a session.
    pub(in crate::run) fn clear(&self) {
        *self.marker.try_lock().expect("the task of the previous session has been dropped") =
            Marker::default();
        self.sent.take();
    }
}

/// Periodically marks the delivered rows, if that is configured. Consecutive identical errors are logged only once.
pub(in crate::run) async fn run(context: &Context, server: &Server) {
    let Context { config, target, health_state, marker: memory, .. } = context;
    if config.outbox.marking().is_none() {
        return;
    }
    let finished =
        || health_state.read().relay.as_ref().map(|relay| relay.counters.published + relay.counters.unrouted);
    let (mut connection, mut last_error, mut has_warned) = (None, None, false);
    let (mut finished_before, mut idle_pause, mut idle_until) = (None, PAUSE, Instant::now());
    loop {
        let started = Instant::now();
        let has_sent = std::mem::replace(&mut finished_before, finished()) != finished();
        let attempt = async {
            let admin = reuse_or_connect(connection.take(), server).await?;
            let mut result = None;
            if has_sent
                || started >= idle_until
                || memory.marker.lock().await.has_work(&admin, target).await?
            {
                memory.keys.set(Some(marking::key_columns(&admin, target).await?));
                result = Some(pass(context, &admin, false).await?);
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
                Pass { unmarked: after_failure(context, server, error.to_string()).await, ..Pass::default() }
            }
        };
        let Unmarked { rows, error } = pass.unmarked.clone();
        if let Some(text) = error.as_ref().filter(|_| error != last_error) {
            warn!(rows, "delivered rows are not being marked as published, retrying: {}", escape_lines(text));
        }
        last_error = error;
        memory.last_count.set(rows);
        report(context, Some(pass.unmarked));
        // A pass over a table without a key can be slow, and should not run continuously.
        let pause = if pass.has_more { Duration::ZERO } else { PAUSE.max(started.elapsed()) };
        idle_pause = if has_sent || pass.has_progressed || connection.is_none() {
            PAUSE
        } else {
            IDLE_PAUSE_MAX.min(idle_pause * 2)
        };
        idle_until = started + idle_pause;
        if let Some(admin) = connection.as_ref().filter(|_| !has_warned) {
            has_warned = Box::pin(log_warnings(context, admin)).await.is_ok();
        }
        sleep(pause).await;
    }
}

/// Publishes the rows that are left, or `None` if the relay is not active.
pub(in crate::run) fn report(context: &Context, unmarked: Option<Unmarked>) {
    context.metrics.set_unmarked_rows(unmarked.as_ref().map_or(0, |unmarked| unmarked.rows));
    context.health_state.update_peers(|peers| peers.unmarked = unmarked);
}

/// Writes the last marks after the relay has stored its final position, so that a poller does not repeat those rows. Describes
/// the rows that are left, if there may be any.
pub(in crate::run) async fn finish(context: &Context, server: &Server, limit: Duration) -> Option<String> {
    context.config.outbox.marking()?;
    let passes = async {
        let admin = Admin::connect(server).await?;
        loop {
            let pass = pass(context, &admin, true).await?;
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
        Err(cause) => timeout(limit / 8, after_failure(context, server, cause.clone()))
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
    Some(format!("{rows} will not be marked as published until the relay runs again: {}", escape(cause)))
}

async fn pass(
    Context { config, target, marker: memory, .. }: &Context,
    admin: &Admin,
    is_last: bool,
) -> Result<Pass, Error> {
    let mut marker = memory.marker.lock().await;
    marker.remember(memory.sent.take());
    Box::pin(marker.pass(admin, target, RowFilter::new(build::mapping(config)).as_ref(), is_last)).await
}

/// Counts the receipts on a new connection, after a pass has failed with `error`.
async fn after_failure(context: &Context, server: &Server, error: String) -> Unmarked {
    let read = async { Unmarked::read(&Admin::connect(server).await?, context.target.slot()).await };
    let known = Box::pin(read).await.ok().flatten().or_else(|| context.health_state.peers().unmarked);
    Unmarked { error: Some(error), ..known.unwrap_or_default() }
}

async fn log_warnings(Context { config, target, .. }: &Context, admin: &Admin) -> Result<(), Error> {
    if Marker::expects_left_out_rows(admin, target.slot()).await? {
        let filter = RowFilter::new(build::mapping(config));
        for rows in LeftOut::find(admin, target, filter.as_ref(), Purpose::Warning).await? {
            warn!("{}", rows.problem());
        }
    }
    if let Some(problem) = marking::bypassed_archive(target) {
        warn!("{problem}");
    }
    Ok(())
}
