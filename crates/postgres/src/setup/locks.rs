//! Takes locks without holding up the application.
//!
//! The application's statements queue behind a lock request. A wait therefore ends before the default `deadlock_timeout`
//! can cancel one of them, and the transaction is rolled back and tried again after a pause. The frame of the files in
//! `sql/` does the same for migration tools.

use std::time::Duration;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};

/// Serializes concurrent installations, because `if not exists` does not see another transaction's objects.
pub(super) const LOCK: &str = "select pg_advisory_xact_lock(hashtextextended('postrider init', 0))";

const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(300);
const TIMEOUT: &str = "700ms";
/// The last wait of an installation is long enough for autovacuum to yield.
const LAST_TIMEOUT: &str = "1500ms";

const BLOCKED: &str =
    "get a lock, which an open or a prepared transaction holds (see pg_stat_activity and pg_prepared_xacts)";

/// Runs `work` in a transaction that changes the schema, after any other installation has ended.
pub(super) async fn installing<F>(admin: &Admin, work: impl Fn() -> F) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    // Waiting for another installation delays nobody, so that has the session's longer timeout.
    let prepare = |is_last| {
        format!("{LOCK}; set local lock_timeout = '{}'", if is_last { LAST_TIMEOUT } else { TIMEOUT })
    };
    match giving_way(admin, "start the installation", "commit the installation", prepare, work).await {
        Err(error) if error.is_conflict() => Err(error.during(BLOCKED)),
        result => result,
    }
}

/// Runs `work` in a transaction that may lock outbox tables.
pub(super) async fn pausing_writers<F>(admin: &Admin, work: impl Fn() -> F) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let what = "change the relay's source";
    // The idle timeout is shorter than usual, because the application's writes wait if this process freezes or dies.
    let prepare = |_| {
        format!("set local lock_timeout = '{TIMEOUT}'; set local idle_in_transaction_session_timeout = '10s'")
    };
    match giving_way(admin, what, what, prepare, work).await {
        Err(error) if error.is_conflict() => {
            let why = "open transactions are using the outbox, or a manual or anti-wraparound vacuum is; nothing was \
                changed; run the command again when they have ended";
            Err(FatalProblem::new(Reason::OpenTransactions, error.to_string(), why).into())
        }
        result => result,
    }
}

/// Runs `work` in a transaction, which is repeated after a conflict. `prepare` is told whether the attempt is the last,
/// and returns its first statements. `start` and `commit` name those operations in an error.
async fn giving_way<F>(
    admin: &Admin,
    start: &str,
    commit: &str,
    prepare: impl Fn(bool) -> String,
    work: impl Fn() -> F,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let mut attempt = 1;
    loop {
        let is_last = attempt == ATTEMPTS;
        admin.begin(start).await?;
        let mut result = admin.batch(start, Operation::Create, &prepare(is_last)).await;
        if result.is_ok() {
            result = Box::pin(work()).await;
        }
        let Err(error) = result else { return admin.end(commit, "commit").await };
        // If the rollback fails, the connection is gone and the server rolls back.
        let _ = admin.end("roll back", "rollback").await;
        if is_last || !error.is_conflict() {
            return Err(error);
        }
        attempt += 1;
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::schema::SCHEMA_SQL;

    #[test]
    fn the_files_wait_for_locks_as_init_does() {
        for code in [
            LOCK.replace("select", "perform"),
            format!("for attempt in 1..{ATTEMPTS} loop declare"),
            format!("case when attempt < {ATTEMPTS} then '{TIMEOUT}' else '{LAST_TIMEOUT}' end"),
            format!("pg_sleep({})", PAUSE.as_secs_f64()),
        ] {
            assert!(SCHEMA_SQL.contains(&code), "{code}");
        }
    }
}
