//! The error that a handler returns.

use super::errors::{BoxError, chain};
use crate::outbox::OutboxError;

/// Why a handler failed.
///
/// The operator `?` makes the errors of the database drivers, of the outbox and of `anyhow` transient. Wrap any other
/// error with [`transient`](Self::transient) or [`poison`](Self::poison).
#[derive(Debug, thiserror::Error)]
pub enum HandleError {
    /// A temporary failure. The message is retried for [`retry_for`](super::Consumer::retry_for).
    #[error("{0}")]
    Transient(#[source] BoxError),
    /// A permanent failure. The message stops at once, and waits for an operator.
    #[error("{0}")]
    Poison(#[source] BoxError),
}

impl HandleError {
    /// Wraps an error that a retry may fix.
    pub fn transient(error: impl Into<BoxError>) -> Self {
        Self::Transient(error.into())
    }

    /// Wraps an error that no retry will fix.
    pub fn poison(error: impl Into<BoxError>) -> Self {
        Self::Poison(error.into())
    }
}

impl From<tokio_postgres::Error> for HandleError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::transient(error)
    }
}

#[cfg(feature = "sqlx")]
impl From<sqlx::Error> for HandleError {
    fn from(error: sqlx::Error) -> Self {
        Self::transient(error)
    }
}

#[cfg(feature = "sqlx-0_9")]
impl From<sqlx_0_9::Error> for HandleError {
    fn from(error: sqlx_0_9::Error) -> Self {
        Self::transient(error)
    }
}

/// The error is transient, unless it wraps a [`HandleError::Poison`].
impl From<anyhow::Error> for HandleError {
    fn from(error: anyhow::Error) -> Self {
        let is_poison =
            chain(error.as_ref()).any(|cause| matches!(cause.downcast_ref(), Some(Self::Poison(_))));
        if is_poison { Self::poison(error) } else { Self::transient(error) }
    }
}

impl From<OutboxError> for HandleError {
    fn from(error: OutboxError) -> Self {
        Self::transient(error)
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn only_poison_stays_poison_inside_anyhow() {
        let wrap =
            |error: HandleError| HandleError::from(anyhow::Error::from(error).context("charge the order"));
        assert!(matches!(wrap(HandleError::poison("no such product")), HandleError::Poison(_)));
        assert!(matches!(wrap(HandleError::transient("no answer")), HandleError::Transient(_)));
        assert!(matches!(anyhow!("no answer").into(), HandleError::Transient(_)));
    }
}
