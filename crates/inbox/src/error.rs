//! The crate's error type.

/// Why an inbox call failed. The message completes "failed to …".
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The transaction's isolation level is not READ COMMITTED, and `postrider.any_isolation` is not on (PR001).
    #[error("use the inbox: {0}")]
    NotReadCommitted(String),
    /// Another worker has taken over or completed the message (PR002), so the effect may have happened twice.
    #[error("keep the message: {0}")]
    StaleFence(String),
    /// The rows to prune are still needed to detect duplicates (PR003).
    #[error("prune the inbox: {0}")]
    InsideWindow(String),
    /// An argument is missing, out of range (PR004), or text that the database cannot store, such as NUL.
    /// Retrying will not help.
    #[error("use the inbox: {0}")]
    Argument(String),
    /// A message under two-phase handling was claimed with the single-phase call (PR005).
    #[error("claim the message: {0}")]
    TwoPhase(String),
    /// The database has no inbox, or the role may not use it. Run `postrider init --inbox` or grant
    /// `postrider_consumer`.
    #[error("reach the inbox: {0}")]
    NotInstalled(String),
    /// The database returned a verdict that this version does not know.
    #[error("understand the inbox: unknown verdict {0:?}")]
    Unknown(String),
    /// Any other PostgreSQL error, such as a lost connection or a timeout.
    #[error("ask the inbox: {0}")]
    Postgres(#[source] tokio_postgres::Error),
    /// Any other error from sqlx 0.8.
    #[cfg(feature = "sqlx")]
    #[error("ask the inbox: {0}")]
    Sqlx(#[source] sqlx::Error),
}

impl Error {
    /// Maps the SQLSTATEs that have their own variant.
    pub(crate) fn by_code(code: &str, message: &str, details: [Option<&str>; 2]) -> Option<Self> {
        let known = match code {
            "PR001" => Self::NotReadCommitted,
            "PR002" => Self::StaleFence,
            "PR003" => Self::InsideWindow,
            // Character not in repertoire; untranslatable character.
            "PR004" | "22021" | "22P05" => Self::Argument,
            "PR005" => Self::TwoPhase,
            // Undefined function; invalid schema name; insufficient privilege.
            "42883" | "3F000" | "42501" => Self::NotInstalled,
            _ => return None,
        };
        let text = details.into_iter().flatten().fold(message.to_owned(), |text, more| text + "; " + more);
        Some(known(text))
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        known_error(&error).unwrap_or(Self::Postgres(error))
    }
}

/// Returns the inbox's own error, if the SQLSTATE has one.
pub(crate) fn known_error(error: &tokio_postgres::Error) -> Option<Error> {
    let reported = error.as_db_error()?;
    Error::by_code(reported.code().code(), reported.message(), [reported.detail(), reported.hint()])
}
