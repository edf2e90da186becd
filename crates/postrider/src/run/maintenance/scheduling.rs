//! Warns about due times that would be misread, and deletes the cancellations and timers that no longer matter.

use std::time::Duration;

use postrider_postgres::{Admin, Error, Server};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::Context;

/// The minimum pause between two passes. The relay's checkpoint, on which deletion depends, moves no more often.
const PAUSE: Duration = Duration::from_secs(30);

/// Logs each warning once, when it appears.
pub(super) async fn run(context: &Context, server: &Server) {
    let mut logged = Vec::new();
    loop {
        let started = Instant::now();
        if let Err(error) = pass(context, server, &mut logged).await {
            debug!("due times were not checked and cancellations were not deleted: {error}");
        }
        // Many cancellations may have to be kept, and examining them should not keep the server busy.
        sleep(PAUSE.max(started.elapsed() * 10)).await;
    }
}

async fn pass(
    Context { config, target, health_state, .. }: &Context,
    server: &Server,
    logged: &mut Vec<String>,
) -> Result<(), Error> {
    let admin = Admin::connect(server).await?;
    let has_pending = health_state.waiting().is_some_and(|waiting| waiting.scheduled.events > 0);
    let mut problems = admin.check_due_times(target, &config.outbox.due, has_pending).await?;
    match admin.prune_cancellations(target).await {
        Err(Error::Stop(problem)) => problems.push(*problem),
        Err(error) => debug!("cancellations were not deleted: {error}"),
        Ok(()) => {}
    }
    for problem in problems.iter().filter(|problem| !logged.contains(&problem.what)) {
        warn!(fix = problem.cure.first(), "{}: {}", problem.what, problem.why);
    }
    *logged = problems.into_iter().map(|problem| problem.what).collect();
    Ok(())
}
