//! The crate's errors, grouped by how the caller reacts.

use std::fmt;

use tokio_postgres::error::SqlState;

/// Precedes each step of a fix in the text of an error.
pub(crate) const FIX_PREFIX: &str = "\n  cure: ";

/// Why a Postgres operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Retrying does not help. The relay prints the problem and its fix, and exits with status 1.
    #[error(transparent)]
    Stop(Box<FatalProblem>),
    /// The slot is in use by another session: wait until it is free (SQLSTATE 55006).
    #[error("use the slot: it is active for another session{}", pid.map_or_default(|p| format!(" (pid {p})")))]
    Standby {
        /// The other session's walsender, if known.
        pid: Option<i32>,
    },
    /// The server is unreachable, starting or overloaded. Retry with backoff.
    #[error(transparent)]
    Outage(Outage),
}

/// A failure that may pass.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Outage {
    /// The operation and the cause.
    pub message: String,
    pub(crate) condition: Option<Condition>,
}

/// What callers tell outages apart by.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The server has reported this error.
    Server(SqlState),
    /// The slot or the lease no longer belongs to this session.
    SessionOver,
    /// The walsender has failed with an internal error.
    Decoding,
}

impl Outage {
    pub(crate) fn is_too_many_connections(&self) -> bool {
        self.condition == Some(Condition::Server(SqlState::TOO_MANY_CONNECTIONS))
    }
}

impl<T: Into<String>> From<T> for Outage {
    fn from(message: T) -> Self {
        Self { message: message.into(), condition: None }
    }
}

impl Error {
    /// An outage of the operation `what`.
    pub fn outage(what: &str, cause: impl fmt::Display) -> Error {
        Error::Outage(format!("{what}: {cause}").into())
    }

    /// Names the operation `what` before the message of an outage, which keeps its SQLSTATE.
    pub(crate) fn during(mut self, what: &str) -> Error {
        if let Error::Outage(outage) = &mut self {
            outage.message = format!("{what}: {}", outage.message);
        }
        self
    }

    /// Lets `edit` refine the advice of a privilege error. Other errors are returned unchanged.
    #[must_use]
    pub fn if_denied(mut self, edit: impl FnOnce(&mut FatalProblem)) -> Error {
        if let Error::Stop(problem) = &mut self
            && problem.reason == Reason::Rights
        {
            edit(problem);
        }
        self
    }

    /// Like [`Self::if_denied`], but only if the server's message names one of these objects. Another privilege may be
    /// missing instead, such as that for a function in a constraint.
    #[must_use]
    pub fn if_denied_on(self, objects: &[&str], edit: impl FnOnce(&mut FatalProblem)) -> Error {
        self.if_denied(|problem| {
            let message = problem.what.split_once(": ").map_or("", |(_, message)| message);
            if !is_row_security_error(message) && objects.iter().any(|name| mentions(message, name)) {
                edit(problem);
            }
        })
    }

    /// The description of the error, and the steps of its fix.
    pub fn description_and_fix(&self) -> (String, Vec<String>) {
        let text = self.to_string();
        let mut parts = text.split(FIX_PREFIX).map(str::to_owned);
        (parts.next().unwrap_or_default(), parts.collect())
    }

    /// An outage that the server has reported with this SQLSTATE.
    pub(crate) fn reported(message: impl fmt::Display, code: &str) -> Error {
        Error::with_condition(
            Condition::Server(SqlState::from_code(code)),
            format!("{message} (SQLSTATE {code})"),
        )
    }

    /// An outage for which [`Self::is_session_over`] holds.
    pub(crate) fn session_over(cause: impl fmt::Display) -> Error {
        Error::with_condition(Condition::SessionOver, format!("the server has ended our session: {cause}"))
    }

    /// An outage for which [`Self::is_decoding_failure`] holds.
    pub(crate) fn decoding_failure(cause: impl fmt::Display) -> Error {
        Error::with_condition(Condition::Decoding, format!("decode the WAL: {cause}"))
    }

    fn with_condition(condition: Condition, message: String) -> Error {
        Error::Outage(Outage { message, condition: Some(condition) })
    }

    fn condition(&self) -> Option<&Condition> {
        let Error::Outage(outage) = self else { return None };
        outage.condition.as_ref()
    }

    /// The SQLSTATE of an outage that the server reported.
    fn sqlstate(&self) -> Option<&SqlState> {
        let Condition::Server(code) = self.condition()? else { return None };
        Some(code)
    }

    /// Whether the server rejected a parameter value (SQLSTATE class 22), so that other values may still
    /// work.
    pub fn is_about_a_value(&self) -> bool {
        self.sqlstate().is_some_and(|state| state.code().starts_with("22"))
    }

    /// Whether a value has exceeded a limit of the server.
    pub(crate) fn is_too_large(&self) -> bool {
        self.sqlstate() == Some(&SqlState::PROGRAM_LIMIT_EXCEEDED)
    }

    /// Whether the server reported that it is shutting down (SQLSTATE 57P01, 57P02 or 57P03).
    ///
    /// `pg_terminate_backend` on the admin connection looks the same. In that case the relay reconnects at
    /// once.
    pub fn is_shutdown(&self) -> bool {
        matches!(
            self.sqlstate(),
            Some(&SqlState::ADMIN_SHUTDOWN | &SqlState::CRASH_SHUTDOWN | &SqlState::CANNOT_CONNECT_NOW)
        )
    }

    /// Whether the cause is a lock timeout, a deadlock or a serialization failure, so that a retry may succeed.
    pub fn is_conflict(&self) -> bool {
        self.sqlstate() == Some(&SqlState::LOCK_NOT_AVAILABLE) || self.is_transaction_rollback()
    }

    /// Whether the server rolled the transaction back in favor of another, after a deadlock or a serialization failure.
    pub(crate) fn is_transaction_rollback(&self) -> bool {
        matches!(
            self.sqlstate(),
            Some(&SqlState::T_R_DEADLOCK_DETECTED | &SqlState::T_R_SERIALIZATION_FAILURE)
        )
    }

    /// Whether the server or a limit of the role or database has refused another connection.
    pub fn is_too_many_connections(&self) -> bool {
        matches!(self, Error::Outage(outage) if outage.is_too_many_connections())
    }

    /// Whether a timeout or an administrator has cancelled the statement.
    pub fn is_cancelled(&self) -> bool {
        self.sqlstate() == Some(&SqlState::QUERY_CANCELED)
    }

    /// Whether the statement was ignored because an earlier one has aborted the transaction.
    pub(crate) fn is_in_failed_transaction(&self) -> bool {
        self.sqlstate() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION)
    }

    /// Whether the statement has named a function, or a table or column of Postrider's, that does not exist.
    pub(crate) fn is_missing_object(&self) -> bool {
        matches!(self, Self::Stop(problem) if problem.reason == Reason::NoSchema)
            || self.sqlstate() == Some(&SqlState::UNDEFINED_FUNCTION)
    }

    /// Whether the server has ended the replication session, although the stream has not noticed yet.
    pub fn is_session_over(&self) -> bool {
        self.condition() == Some(&Condition::SessionOver)
    }

    /// Whether the walsender has failed with an internal error.
    pub fn is_decoding_failure(&self) -> bool {
        self.condition() == Some(&Condition::Decoding)
    }
}

/// Whether a 42501 error is caused by row-level security. These words are added to a translated message.
pub(crate) fn is_row_security_error(message: &str) -> bool {
    message.contains("row-level security")
}

/// Whether `text` contains `name`, other than as a part of a longer name. Messages are translated, but names are not.
pub(crate) fn mentions(text: &str, name: &str) -> bool {
    let is_name = |character: char| character.is_ascii_alphanumeric() || character == '_';
    (text.match_indices(name))
        .any(|(at, _)| !text[..at].ends_with(is_name) && !text[at + name.len()..].starts_with(is_name))
}

impl From<FatalProblem> for Error {
    fn from(problem: FatalProblem) -> Error {
        Error::Stop(Box::new(problem))
    }
}

/// A problem that an operator must fix.
///
/// It displays as `what: why`, followed by one `cure:` line per step. Each step is one SQL statement or one
/// `postrider` command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FatalProblem {
    /// The kind of problem.
    pub reason: Reason,
    /// The object and its state, such as `the slot "postrider" does not exist`.
    pub what: String,
    /// Why the relay cannot continue, and what the fix loses, if anything.
    pub why: String,
    /// The statements and commands that fix the problem, in order.
    pub cure: Vec<String>,
}

impl FatalProblem {
    /// A problem without a fix.
    pub fn new(reason: Reason, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self { reason, what: what.into(), why: why.into(), cure: Vec::new() }
    }

    /// A table does not exist.
    pub fn no_table(table: impl fmt::Display, why: impl Into<String>) -> Self {
        Self::new(Reason::NoTable, format!("the table {table} does not exist"), why)
    }

    /// Appends one step to the fix.
    #[must_use]
    pub fn fix(self, step: impl Into<String>) -> Self {
        self.fixes([step])
    }

    /// Appends any number of steps to the fix.
    #[must_use]
    pub fn fixes(mut self, steps: impl IntoIterator<Item: Into<String>>) -> Self {
        self.cure.extend(steps.into_iter().map(Into::into));
        self
    }
}

impl fmt::Display for FatalProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, self.why)?;
        self.cure.iter().try_for_each(|line| write!(f, "{FIX_PREFIX}{line}"))
    }
}

impl std::error::Error for FatalProblem {}

/// The kind of a [`FatalProblem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// `wal_level` is not `logical`.
    WalLevel,
    /// The schema `postrider` or a table in it is missing.
    NoSchema,
    /// An outbox table is missing.
    NoTable,
    /// An outbox table lacks a required column.
    MissingColumn,
    /// An outbox table is unlogged or temporary: its rows are not in the WAL.
    TableNotLogged,
    /// The publication is missing.
    NoPublication,
    /// The publication was recreated after the slot was created.
    PublicationReplaced,
    /// The publication may be younger than the slot.
    PublicationYounger,
    /// The publication does not cover an outbox table, or the table lacks its polling trigger.
    PublicationWithoutTable,
    /// The publication publishes a partitioned outbox under the names of its partitions.
    PublicationByPartition,
    /// The publication does not publish inserts.
    PublicationWithoutInsert,
    /// The publication has a row filter or a column list on an outbox table.
    PublicationNarrowed,
    /// The slot is missing.
    NoSlot,
    /// The slot's WAL is gone (`wal_status = lost`), or it is invalidated.
    SlotLost,
    /// The slot is physical, temporary, of another plugin or of another database.
    SlotKind,
    /// The slot is not recorded in `postrider.relay`.
    SlotUnrecorded,
    /// The slot was moved, or dropped and created again, since a relay last used it. With polling, the
    /// sequence was reset.
    SlotReplaced,
    /// The slot was recorded on another server or another timeline.
    SlotElsewhere,
    /// The configured broker or virtual host is not the recorded one, so the database may be a copy.
    OtherBroker,
    /// A backfill is unfinished, or a gap is recorded.
    ExistingRows,
    /// The slot could not be created while transactions are open.
    OpenTransactions,
    /// 28P01: the password is wrong.
    Password,
    /// 28000: the server rejects the login.
    Login,
    /// 3D000: the database does not exist.
    NoDatabase,
    /// 42501: the role may not replicate, or lacks a privilege.
    Rights,
    /// The connection goes through a pooler.
    Pooler,
    /// The server cannot send an outbox row, because it has no UTF-8 form (22P05) or is too large (54000).
    Unsendable,
    /// A described consumer is missing from the configuration, or its inbox cannot be reached.
    Consumers,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_does_not_depend_on_the_message() {
        let reported = Error::reported("the server has ended our session: x (SQLSTATE 57P01)", "55P03");
        assert!(reported.is_conflict() && !reported.is_shutdown() && !reported.is_session_over());
        assert!(!Error::outage("find the row", "x (SQLSTATE 55P03)").is_conflict());
    }
}
