//! Runs the relay's statements without keeping their effects, so that `doctor` meets the obstacles that a relay would.

use super::admin::Admin;
use super::sqlstate::Operation;
use crate::error::Error;

/// The name under which a rehearsal writes rows of its own. No slot can have it.
pub const SCRATCH_SLOT: &str = "postrider doctor";

/// The limit for each statement. It is above `lock_timeout`, so that a lock is reported as such, and below the client's
/// timeout.
pub(crate) const STATEMENT_TIMEOUT: &str = "4.5 s";

/// The timeout releases the transaction's row locks if this process freezes. The cursor is evaluated only by a commit,
/// which it makes fail, so even a statement that commits by mistake changes nothing.
const SAFEGUARDS: &str = "set local idle_in_transaction_session_timeout = '3s';
    declare never_commit cursor with hold for select 1 / (random() * 0)::integer";

impl Admin {
    /// Runs `work` in a transaction, runs the deferred triggers and constraints as a commit would, and rolls back.
    pub async fn rehearse<T>(
        &self,
        what: &str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.begin(what).await?;
        let result = async {
            let safeguards = format!("set local statement_timeout = '{STATEMENT_TIMEOUT}'; {SAFEGUARDS}");
            self.batch(what, Operation::Relay, &safeguards).await?;
            let value = Box::pin(work).await?;
            match self.batch(what, Operation::Relay, "set constraints all immediate").await {
                // `work` has tolerated an error, such as a lock timeout.
                Err(error) if error.is_in_failed_transaction() => Ok(value),
                result => result.map(|()| value),
            }
        };
        let result = result.await;
        let ended = self.end(what, "rollback").await;
        result.and_then(|value| ended.map(|()| value))
    }
}

/// Fails unless a statement that was to change one row of `table` has done so.
pub fn require_effect(what: &str, table: impl std::fmt::Display, rows: u64) -> Result<(), Error> {
    if rows == 1 {
        return Ok(());
    }
    Err(Error::outage(what, format!("the statement had no effect; look for a rule or a trigger on {table}")))
}
