//! Runs beside a slow attempt, on another connection. It shows that this process is alive, ends the sessions of a
//! frozen one that blocks it, and notices if the attempt's own connection is dead.

use std::sync::Arc;
use std::time::Duration;

use tokio::select;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tokio_postgres::types::Type;

use super::Shared;
use super::driver::Pool;
use super::errors::{BoxError, Unanswered, describe, is_disconnect};
use super::loan::{Loan, backends_of_loans, terminate};
use super::watch::{Activity, Watch};
use crate::inbox::Parameters;

/// An attempt that takes longer than this sends heartbeats.
const SLOW: Duration = Duration::from_secs(1);

/// `postrider.inbox_heartbeat` allows 20 seconds.
const INTERVAL: Duration = Duration::from_secs(3);

/// How long a heartbeat may continue after its attempt has ended. Heartbeats run one at a time, so a heartbeat that
/// hangs would otherwise delay the heartbeats of later attempts.
const GRACE: Duration = Duration::from_secs(10);

impl Shared {
    /// Runs an attempt, and cancels it with an error if its connection is dead.
    pub(super) async fn with_heartbeats<T>(
        self: &Arc<Self>,
        watch: &Watch,
        attempt: impl Future<Output = T>,
    ) -> Result<T, BoxError> {
        select! {
            biased;
            result = attempt => Ok(result),
            error = self.beat_until_dead(watch) => {
                // A death that was inferred from others is no new evidence. Two slow handlers would otherwise keep
                // cancelling each other.
                if error.is::<Unanswered>() && !watch.progress().pings {
                    self.connections.report(&*error);
                } else {
                    self.connections.on_dead(&*error);
                }
                Err(error)
            }
        }
    }

    /// Acts only on what two heartbeats in a row have found.
    async fn beat_until_dead(self: &Arc<Self>, watch: &Watch) -> BoxError {
        let (connections, started) = (&self.connections, Instant::now());
        let (mut seemed_dead, mut was_unreachable) = (false, false);
        sleep(SLOW).await;
        loop {
            let progress = *watch.progress();
            match self.beat_in_task(watch.loan, progress.backend).await {
                Ok(activity) => {
                    let seems_dead = progress.seems_dead(
                        activity,
                        connections.timeout,
                        connections.any_died_since(started),
                    );
                    match (activity, seemed_dead && seems_dead) {
                        (Activity::Active, _) => watch.progress().active_at = Some(Instant::now()),
                        (Activity::Gone, true) => return "the handler's database session is gone".into(),
                        (Activity::Idle(_), true) => return Unanswered(connections.timeout).into(),
                        _ => {}
                    }
                    (seemed_dead, was_unreachable) = (seems_dead, false);
                }
                Err(error) => {
                    let is_unreachable =
                        is_disconnect(&*error) && !connections.driver.pool().is_some_and(Pool::is_exhausted);
                    if was_unreachable && is_unreachable {
                        connections.report(&*error);
                    }
                    was_unreachable = is_unreachable;
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Sends a heartbeat from a separate task. Heartbeats run one at a time, so they need only one connection.
    ///
    /// The task continues if the attempt ends first. Cancelling the heartbeat would close its connection, and the next
    /// attempt could then have to wait for a new connection.
    async fn beat_in_task(
        self: &Arc<Self>,
        watched: i32,
        backend: Option<i32>,
    ) -> Result<Activity, BoxError> {
        let mut last_beat = Arc::clone(&self.liveness.last_beat).lock_owned().await;
        let (mut sender, receiver) = oneshot::channel();
        let shared = Arc::clone(self);
        self.liveness.beats().spawn(async move {
            let unneeded = async {
                sender.closed().await;
                sleep(GRACE).await;
            };
            let result = select! {
                result = Box::pin(shared.beat(&mut last_beat, watched, backend)) => result,
                () = unneeded => return,
            };
            drop(last_beat);
            if let Err(error) = &result {
                tracing::warn!("cannot check for frozen consumers: {}", describe(&**error));
            }
            // Sending fails if the attempt has ended, and then returns the heartbeat's result.
            if let Err(Err(_)) = sender.send(result) {
                Box::pin(shared.check_until_ready()).await;
            }
        });
        receiver.await?
    }

    /// Checks the database until the status no longer reports a connection problem.
    ///
    /// The problem is cleared when a connection is used successfully. An idle consumer without `retry_for` uses no
    /// connection, so it would otherwise stay unready until its next message.
    async fn check_until_ready(&self) {
        while self.connections.is_reported() && !self.is_stopping() {
            sleep(INTERVAL).await;
            if let Err(error) = self.check_database().await {
                tracing::debug!("the database is still unavailable: {}", describe(&*error));
            }
        }
    }

    async fn beat(
        &self,
        last_beat: &mut Option<Instant>,
        watched: i32,
        backend: Option<i32>,
    ) -> Result<Activity, BoxError> {
        let mut loan = self.connections.borrow().await?;
        if last_beat.is_none_or(|last| last.elapsed() >= SLOW) {
            self.heartbeat(&mut loan).await?;
            *last_beat = Some(Instant::now());
        }
        // The backend's number still finds the session if the handler has ended the transaction.
        let call = format!(
            "select min(case when state like 'idle%' and wait_event = 'ClientRead'
                then extract(epoch from clock_timestamp() - state_change)::float8 else -1 end) as idle
            from pg_catalog.pg_stat_activity where pid in ({}) or (pid = $3 and datname = current_database())",
            backends_of_loans()
        );
        let parameters: &Parameters<'_> = &[
            (&self.connections.process, Type::INT4),
            (&vec![watched], Type::INT4_ARRAY),
            (&backend, Type::INT4),
        ];
        Ok(match loan.call_as_login(&call, parameters).await?.try_get("idle")? {
            Some(seconds) => Duration::try_from_secs_f64(seconds).map_or(Activity::Active, Activity::Idle),
            None => Activity::Gone,
        })
    }

    pub(super) async fn heartbeat(&self, loan: &mut Loan<'_>) -> Result<(), BoxError> {
        let call = "select array(select postrider.inbox_heartbeat($1)) as frozen";
        let row =
            self.fallbacks.optional(loan.call(call, &[(&self.connections.process, Type::INT4)]).await)?;
        let frozen: Vec<i32> = row.map(|row| row.try_get("frozen")).transpose()?.unwrap_or_default();
        if !frozen.is_empty() {
            let ended =
                loan.call_as_login(&terminate("select unnest($1)"), &[(&frozen, Type::INT4_ARRAY)]).await?;
            let sessions: i64 = ended.try_get("count")?;
            tracing::warn!(sessions, "terminated the database sessions of a frozen consumer");
        }
        Ok(())
    }
}
