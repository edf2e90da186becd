//! Deletes old rows of the outbox and of the described consumers' inboxes on a schedule.

use std::time::Duration;

use postrider_lookup::pruning;
use postrider_postgres::{Admin, Error, Pruned, Reason, Server, preflight, prune};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use super::{Context, Pruning, consumer_holds};

/// Prunes every `prune.every_s` if `prune.older_than` is set. The next session repeats a cancelled run at once.
pub(super) async fn run(context: &Context, server: &Server) {
    let Context { config, health_state, metrics, next_prune, is_pruning_stopped, .. } = context;
    let Some(older_than) = config.prune.older_than.filter(|_| context.pruning == Pruning::AsConfigured)
    else {
        return;
    };
    loop {
        health_state.update_peers(|peers| peers.is_pruning_stopped = is_pruning_stopped.get());
        metrics.set_pruning_stopped(is_pruning_stopped.get());
        sleep_until(next_prune.get()).await;
        match Box::pin(prune(context, server, older_than)).await {
            Ok(is_complete) => is_pruning_stopped.set(!is_complete),
            // The error describes an interrupted backfill, but this relay is still sending the backfill.
            Err(Error::Stop(problem)) if problem.reason == Reason::ExistingRows => {
                debug!("the outbox is not pruned during a backfill or a recovery");
            }
            Err(error) => {
                warn!("could not prune the outbox, retrying after prune.every_s: {error}");
                is_pruning_stopped.set(true);
            }
        }
        next_prune.set(Instant::now() + config.prune.every);
    }
}

/// Returns false if old rows of the outbox or of an inbox stay until an operator acts.
async fn prune(context: &Context, server: &Server, older_than: Duration) -> Result<bool, Error> {
    let Context { config, target, .. } = context;
    let admin = Admin::connect(server).await?;
    for problem in preflight::check_event_times(&admin, target).await? {
        warn!(fix = problem.cure.first(), "{}: {}", problem.what, problem.why);
    }
    let limits = prune::Limits::read(&admin, target, prune::delivered_xid(&admin, target).await?).await?;
    prune::record_time(&admin).await?;
    let clearance = pruning::clear(&admin, config, target, &limits, older_than, true).await;
    consumer_holds::update(context, &admin).await?;
    let clearance = clearance?;
    for reason in &clearance.held_by {
        warn!("old outbox rows are kept because {reason}");
    }
    let mut is_complete = clearance.held_by.is_empty();
    for table in target.tables() {
        let retention = &clearance.retention;
        let pruned =
            prune::outbox_prune(&admin, target, table, retention, &limits, false, &mut |_, _| {}).await?;
        log_result(&pruned);
        is_complete &= pruned.held_by.is_empty();
    }
    let Some(age) = clearance.inbox_age(&admin, config, target, &limits, false).await? else {
        return Ok(is_complete);
    };
    for consumer in &config.consumers {
        match pruning::prune_inbox(config, &admin, consumer, age, false).await {
            Ok(0) => {}
            Ok(rows) => info!(consumer = consumer.name, rows, "deleted old rows of an inbox"),
            Err(error) => {
                warn!("failed to {error:#}");
                is_complete = false;
            }
        }
    }
    Ok(is_complete)
}

fn log_result(pruned: &Pruned) {
    let Pruned {
        table, rows, partitions, waiting, quarantined, recent, filtered, undecided, held_by, ..
    } = pruned;
    for reason in held_by {
        warn!(table, waiting, filtered, undecided, "old outbox rows are kept because {reason}");
    }
    let partitions = partitions.len();
    if *rows > 0 || partitions > 0 {
        info!(
            table,
            rows,
            partitions,
            waiting,
            quarantined,
            recent,
            filtered,
            "deleted rows of the outbox older than prune.older_than"
        );
    } else {
        debug!(table, waiting, quarantined, recent, filtered, "no row of the outbox to delete");
    }
}
