//! Marks or deletes the outbox rows that have been delivered.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use postrider_postgres::internal::prune::{self, Acknowledged, MarkPass};
use postrider_postgres::{Admin, DeliveredXid, Error, Server};
use postrider_relay::RowFilter;
use postrider_relay::internal::SentRow;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::Context;
use crate::config::build;
use crate::run::reuse_or_connect;

/// The minimum pause between two passes.
const PAUSE: Duration = Duration::from_secs(2);

/// While nothing is published or marked, the pause doubles up to this value.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Bounds the memory of the sent rows to about 10 MB. The oldest are forgotten, and are marked once the relay has passed their
/// transactions.
const SENT_ROWS_MAX: usize = 100_000;

/// What the marker remembers about the current session. After a failover, an id or a position may belong to another row.
#[derive(Default)]
pub(super) struct Memory {
    sent: RefCell<VecDeque<SentRow>>,
    point: Cell<Option<DeliveredXid>>,
}

impl Memory {
    pub(super) fn add(&self, rows: Vec<SentRow>) {
        let mut sent = self.sent.borrow_mut();
        sent.extend(rows);
        let excess = sent.len().saturating_sub(SENT_ROWS_MAX);
        sent.drain(..excess);
    }

    pub(super) fn clear(&self) {
        self.sent.take();
        self.point.take();
    }
}

/// Periodically marks the delivered rows, if that is configured. Consecutive identical errors are logged only once.
pub(super) async fn run(context: &Context, server: &Server) {
    let Context { config, target, health_state, .. } = context;
    if config.outbox.marking().is_none() {
        return;
    }
    let (mut connection, mut last_error, mut has_checked_older_rows) = (None, None, false);
    let finished =
        || health_state.read().relay.as_ref().map(|relay| relay.counters.published + relay.counters.unrouted);
    let mut idle_pause = PAUSE;
    loop {
        let (started, finished_before) = (Instant::now(), finished());
        let pass = async {
            let admin = reuse_or_connect(connection.take(), server).await?;
            let rows = mark(context, &admin, false).await?;
            if !std::mem::replace(&mut has_checked_older_rows, true) {
                for problem in prune::check_older_rows(&admin, target).await? {
                    warn!("{problem}");
                }
            }
            connection = Some(admin);
            Ok::<_, Error>(rows)
        };
        let result = pass.await;
        let is_idle = matches!(result, Ok(0));
        let error = result.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            warn!("delivered rows are not being marked as published, retrying: {error}");
        }
        last_error = error;
        // A pass over a table without a suitable index is slow, and should not run continuously.
        sleep(PAUSE.max(started.elapsed())).await;
        while is_idle && finished() == finished_before && started.elapsed() < idle_pause {
            sleep(PAUSE).await;
        }
        idle_pause =
            if is_idle && finished() == finished_before { IDLE_PAUSE_MAX.min(idle_pause * 2) } else { PAUSE };
    }
}

/// Writes the last marks after the relay has stored its final position, so that a poller does not repeat those rows.
pub(super) async fn finish(context: &Context, server: &Server, limit: Duration) {
    if context.config.outbox.marking().is_none() {
        return;
    }
    let pass = async { mark(context, &Admin::connect(server).await?, true).await };
    let cause = match timeout(limit, Box::pin(pass)).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "limits.drain_timeout_ms has passed".to_owned(),
    };
    warn!("the last delivered rows are not marked as published until the relay runs again: {cause}");
}

/// Runs one pass, and returns the number of rows that it has marked.
async fn mark(
    Context { config, target, marker, .. }: &Context,
    admin: &Admin,
    is_last: bool,
) -> Result<u64, Error> {
    let mut sent = Vec::new();
    let has_sent_rows = !marker.sent.borrow().is_empty();
    let acknowledged = if has_sent_rows { Some(Acknowledged::read(admin, target).await?) } else { None };
    let is_acknowledged =
        |row: &SentRow| acknowledged.is_some_and(|positions| positions.contains(row.position));
    sent.extend(marker.sent.borrow().iter().filter(|row| is_acknowledged(row)).cloned());
    let filter = RowFilter::new(build::mapping(config));
    let pass = MarkPass { filter: filter.as_ref(), sent: &sent, is_last, earlier: marker.point.get() };
    let marked = prune::mark_rows(admin, target, pass).await?;
    debug!(rows = marked.rows, "marked outbox rows as published");
    marker.sent.borrow_mut().retain(|row| !is_acknowledged(row));
    marker.point.set(marked.point.or(pass.earlier));
    Ok(marked.rows)
}
