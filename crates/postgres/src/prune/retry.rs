//! Runs clean-up statements so that they yield to the application's locks and try again.

use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::Row;

use crate::connect::admin::Admin;
use crate::connect::client::text_parameters;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// Pruning yields to other lock holders, and it is harmless if a crash undoes a deletion.
pub(crate) const SETTINGS: &[&str] = &["lock_timeout = '1s'", "synchronous_commit = off"];

/// The timeout per statement. One statement may scan a whole partition.
pub(crate) const STATEMENT_LIMIT: Duration = Duration::from_secs(600);

/// The number of attempts for a statement that hits a lock timeout.
const TRIES: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Runs a statement in its own transaction, and retries it after a lock timeout or deadlock.
pub(crate) async fn retry_while_locked(
    admin: &Admin,
    what: &str,
    statement: &str,
    parameters: &[&str],
) -> Result<Vec<Row>, Error> {
    let typed = text_parameters(parameters);
    retry_after_conflict(|| admin.query_within(what, Operation::Relay, STATEMENT_LIMIT, statement, &typed))
        .await
}

pub(super) async fn retry_after_conflict<F>(transaction: impl Fn() -> F) -> Result<Vec<Row>, Error>
where
    F: Future<Output = Result<Vec<Row>, Error>>,
{
    let mut tries = 1;
    loop {
        match transaction().await {
            Err(error) if tries < TRIES && error.is_conflict() => tries += 1,
            done => return done,
        }
        sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lock_errors_are_retried() {
        assert!(Error::reported("prune: canceling statement due to lock timeout", "55P03").is_conflict());
        assert!(!Error::reported("prune: out of memory", "53200").is_conflict());
    }
}
