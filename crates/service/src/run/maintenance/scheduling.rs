//! Warns about due times that would be misread and about missing partitions, and deletes the cancellations and timers that
//! no longer matter.
//!
//! A pass reads the catalog and the server's statistics. It reads a table only if they show that something has changed.

use std::collections::BTreeSet;
use std::time::Duration;

use postrider_postgres::prune::{check_partitions, sweep_cancellations, sweep_timers};
use postrider_postgres::{Activity, Admin, Error, FatalProblem, RelayTarget, Remaining, Server, quarantine};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::Context;
use super::sweep::Sweep;

/// The minimum pause between two passes. The relay's checkpoint, on which deletion depends, moves no more often.
const PAUSE: Duration = Duration::from_secs(30);

/// The minimum pause between two searches for pending events whose rows were updated.
const ROW_CHECK_PAUSE: Duration = Duration::from_secs(600);

/// What the earlier passes have seen.
#[derive(Default)]
struct History {
    timers: Option<Sweep>,
    cancellations: Option<Sweep>,
    /// [`Activity::storage`] at the last pass.
    storage: i64,
    /// When the rows were last checked, and [`Activity::outbox_updates`] at that time.
    row_check: Option<(Instant, i64)>,
    logged: BTreeSet<String>,
}

/// Logs each warning once per session.
pub(super) async fn run(context: &Context, server: &Server) {
    let mut history = History::default();
    loop {
        let started = Instant::now();
        if let Err(error) = Box::pin(history.pass(context, server)).await {
            debug!("due times were not checked and cancellations were not deleted: {error}");
        }
        // Examining many records should not keep the server busy.
        sleep(PAUSE.max(started.elapsed() * 10)).await;
    }
}

impl History {
    async fn pass(&mut self, context: &Context, server: &Server) -> Result<(), Error> {
        let Context { config, target, health_state, .. } = context;
        let admin = Admin::connect(server).await?;
        let activity = Activity::read(&admin, target).await?;
        let has_pending = health_state.waiting().is_some_and(|waiting| waiting.scheduled.events > 0);
        let reads_rows = has_pending
            && self.row_check.is_none_or(|(at, updates)| {
                updates != activity.outbox_updates && at.elapsed() >= ROW_CHECK_PAUSE
            });
        if reads_rows {
            self.row_check = Some((Instant::now(), activity.outbox_updates));
        }
        let mut problems = quarantine::ambiguous_due_times(&admin, target).await?;
        problems.extend(quarantine::check_due_times(&admin, target, reads_rows).await?);
        // A relay that prunes creates the partitions, and logs a failure to do so.
        if config.prune.older_than.is_none() {
            problems.extend(check_partitions(&admin, target).await?);
        }
        match self.sweep(&admin, target, activity).await {
            Err(Error::Stop(problem)) => problems.push(*problem),
            Err(error) => debug!("cancellations were not deleted: {error}"),
            Ok(()) => {}
        }
        for FatalProblem { what, why, cure, .. } in problems {
            if self.logged.insert(what.clone()) {
                warn!(fix = cure.first(), "{what}: {why}");
            }
        }
        debug!("checked the scheduled events");
        Ok(())
    }

    async fn sweep(&mut self, admin: &Admin, target: &RelayTarget, activity: Activity) -> Result<(), Error> {
        let Activity { timer_changes, cancellation_changes, storage, .. } = activity;
        let at = Instant::now();
        let swept = |changes, left: Remaining| {
            Some(Sweep { at, changes, records: left.records, unexamined: left.unexamined })
        };
        // The statistics do not count the rows of a dropped partition or a truncated table.
        if std::mem::replace(&mut self.storage, storage) != storage {
            self.cancellations = None;
        }
        if self.timers.is_none_or(|last| last.is_due(at, timer_changes)) {
            self.timers = swept(timer_changes, sweep_timers(admin, target).await?);
        }
        if self.cancellations.is_none_or(|last| last.is_due(at, cancellation_changes)) {
            self.cancellations = swept(cancellation_changes, sweep_cancellations(admin, target).await?);
        }
        Ok(())
    }
}
