//! Deletes old outbox rows on a schedule.

use postrider_postgres::{Admin, Error, Pruned, Reason, RelayTarget, Retention, Server, preflight, prune};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use super::Context;
use crate::config::build;

/// Prunes every `prune.every_s` if `prune.older_than` is set. The next session repeats a cancelled run at once.
pub(super) async fn run(Context { config, target, next_prune, .. }: &Context, server: &Server) {
    let Some(older_than) = config.prune.older_than else { return };
    let retention = build::retention(config, older_than);
    loop {
        sleep_until(next_prune.get()).await;
        match prune(server, target, &retention).await {
            Ok(tables) => tables.iter().for_each(log_result),
            // The error describes an interrupted backfill, but this relay is still sending the backfill.
            Err(Error::Stop(problem)) if problem.reason == Reason::ExistingRows => {
                debug!("the outbox is not pruned during a backfill or a recovery");
            }
            Err(error) => warn!("could not prune the outbox, retrying after prune.every_s: {error}"),
        }
        next_prune.set(Instant::now() + config.prune.every);
    }
}

async fn prune(server: &Server, target: &RelayTarget, retention: &Retention) -> Result<Vec<Pruned>, Error> {
    let admin = Admin::connect(server).await?;
    for problem in preflight::check_event_times(&admin, target).await? {
        warn!(fix = problem.cure.first(), "{}: {}", problem.what, problem.why);
    }
    let limits = prune::Limits::read(&admin, target, prune::delivered_xid(&admin, target).await?).await?;
    prune::record_time(&admin).await?;
    let mut tables = Vec::new();
    for table in target.tables() {
        tables.push(
            prune::outbox_prune(&admin, target, table, retention, &limits, false, &mut |_, _| {}).await?,
        );
    }
    Ok(tables)
}

fn log_result(Pruned { table, rows, partitions, waiting, quarantined, recent, held_by }: &Pruned) {
    for reason in held_by {
        warn!(table, waiting, "old outbox rows are kept because {reason}");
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
            "deleted rows of the outbox older than prune.older_than"
        );
    } else {
        debug!(table, waiting, quarantined, recent, "no row of the outbox to delete");
    }
}
