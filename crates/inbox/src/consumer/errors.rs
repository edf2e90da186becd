//! Describes and classifies the errors of both database drivers.

use std::any::Any;
use std::error::Error as StdError;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio_postgres::error::DbError;

use crate::error::Error;

/// A boxed, thread-safe error.
pub type BoxError = Box<dyn StdError + Send + Sync>;

type AnyError = dyn StdError + 'static;

/// How many sources of an error are examined. An application's error can be its own source.
pub(super) const MAX_SOURCES: usize = 64;

pub(super) const UNDEFINED_FUNCTION: &str = "42883";

/// A deadline has passed on a connection that is still open.
#[derive(Debug, thiserror::Error)]
#[error("the database has not answered within {0:?}")]
pub(crate) struct Unanswered(pub(super) Duration);

/// A call of the handler has exceeded `handle_limit`.
#[derive(Debug, thiserror::Error)]
#[error("the handler has not returned within {} s: raise handle_limit if it needs longer", .0.as_secs_f64())]
pub(crate) struct TooSlow(pub(super) Duration);

/// A transaction got no connection, although the database is answering the loop's other ones.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Crowded(pub(super) String);

/// An error that is reduced to its description and its SQLSTATE.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct Summary {
    text: String,
    sqlstate: String,
}

impl Summary {
    pub(super) fn of(error: &AnyError) -> Self {
        Self { text: describe(error), sqlstate: sqlstate(error).to_owned() }
    }

    /// Summarizes a driver's error from one of the inbox's functions, in the words of `known` if the inbox has its own.
    pub(super) fn of_call(error: &AnyError, known: Option<Error>) -> Self {
        let text =
            known.map_or_else(|| format!("ask the inbox: {}", describe(error)), |known| describe(&known));
        Self { text, sqlstate: sqlstate(error).to_owned() }
    }
}

/// A panic in the application's code.
#[derive(Debug, thiserror::Error)]
#[error("{culprit} panicked: {message}")]
pub(super) struct Panic {
    culprit: &'static str,
    message: String,
}

impl Panic {
    pub(super) fn of(culprit: &'static str, payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref().copied().or_else(|| payload.downcast_ref().map(String::as_str));
        Self { culprit, message: text.unwrap_or("no message").to_owned() }
    }

    pub(super) async fn catch<T>(culprit: &'static str, call: impl Future<Output = T>) -> Result<T, Self> {
        AssertUnwindSafe(call).catch_unwind().await.map_err(|payload| Self::of(culprit, &*payload))
    }
}

/// An error and its sources.
pub(super) fn chain(error: &AnyError) -> impl Iterator<Item = &AnyError> {
    std::iter::successors(Some(error), |&error| error.source()).take(MAX_SOURCES)
}

/// Formats an error with its sources. tokio-postgres's top-level message is only `db error`.
///
/// The server's detail is left out, because it can contain the failing row.
pub(super) fn describe(error: &AnyError) -> String {
    let mut text = error.to_string();
    for cause in chain(error).skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    for detail in chain(error).filter_map(|cause| cause.downcast_ref().and_then(DbError::detail)) {
        text = text.replace(&format!("\nDETAIL: {detail}"), "");
    }
    if matches!(error.downcast_ref(), Some(Error::NotInstalled(_))) {
        text.push_str(
            "; run `postrider init --inbox`, and grant the role that it names to the consumer's role",
        );
    }
    text
}

/// The SQLSTATE of a database error, which the handler may have wrapped. Empty if there is none.
pub(super) fn sqlstate(error: &AnyError) -> &str {
    chain(error).find_map(own_sqlstate).unwrap_or_default()
}

fn own_sqlstate(error: &AnyError) -> Option<&str> {
    #[cfg(feature = "sqlx")]
    if let Some(code) = crate::sqlx::query::sqlstate(error) {
        return Some(code);
    }
    #[cfg(feature = "sqlx-0_9")]
    if let Some(code) = crate::sqlx_0_9::query::sqlstate(error) {
        return Some(code);
    }
    match error.downcast_ref::<Summary>() {
        Some(summary) => Some(&summary.sqlstate),
        None => error.downcast_ref::<DbError>().map(|reported| reported.code().code()),
    }
}

/// Whether PostgreSQL aborted the transaction for a serialization failure or a deadlock.
pub(super) fn is_conflict(error: &AnyError) -> bool {
    matches!(sqlstate(error), "40001" | "40P01")
}

/// Whether another transaction was in the way.
pub(super) fn is_locked(error: &AnyError) -> bool {
    sqlstate(error) == "55P03" || is_conflict(error)
}

/// Whether a statement has reached `lock_timeout` or `statement_timeout`.
pub(super) fn is_timeout(error: &AnyError) -> bool {
    matches!(sqlstate(error), "55P03" | "57014")
}

/// Whether an argument is out of range, or is text that the database cannot store.
pub(super) fn is_bad_argument(error: &AnyError) -> bool {
    matches!(sqlstate(error), "PR004" | "22021" | "22P05")
}

/// Whether the inbox will never accept this message, because of an argument or because it is handled in two phases.
pub(super) fn is_invalid(error: &AnyError) -> bool {
    is_bad_argument(error) || sqlstate(error) == "PR005"
}

/// Whether the connection has failed, as opposed to a statement.
pub(super) fn is_disconnect(error: &AnyError) -> bool {
    let code = sqlstate(error);
    code.is_empty() || code.starts_with("57P") || code.starts_with("08") || is_idle_timeout(error)
}

/// Whether the server has ended the session at `idle_in_transaction_session_timeout`.
pub(super) fn is_idle_timeout(error: &AnyError) -> bool {
    sqlstate(error) == "25P03"
}

/// Whether the error can mean that a pool, a pooler or the server has no connection to spare.
pub(super) fn is_refusal(error: &AnyError) -> bool {
    is_disconnect(error) || sqlstate(error) == "53300"
}

/// Whether the server has refused a read-write transaction, as a standby does.
pub(super) fn is_read_only(error: &AnyError) -> bool {
    matches!(sqlstate(error), "0A000" | "25006" | "55000")
}
