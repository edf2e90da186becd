//! Keeps the consumer working on the inbox of an earlier release.

use std::sync::atomic::{AtomicBool, Ordering};

use super::driver::Row;
use crate::consumer::errors::{BoxError, UNDEFINED_FUNCTION, sqlstate};

/// Whether the default isolation level needs a newer inbox. The function `inbox_guard` came with the other levels.
pub(crate) const NEEDS_NEWER_INBOX: &str = "
    select current_setting('default_transaction_isolation') not in ('read committed', 'read uncommitted')
        and not exists (select from pg_catalog.pg_proc where proname = 'inbox_guard') as is_needed";

#[derive(Debug, Default)]
pub(crate) struct Fallbacks {
    warned: AtomicBool,
}

impl Fallbacks {
    /// Whether a connection's handlers must run in READ COMMITTED, because the inbox supports no other level.
    /// `row` is the result of [`NEEDS_NEWER_INBOX`].
    pub(crate) fn needs_read_committed(row: &Row) -> Result<bool, BoxError> {
        let is_needed = row.try_get("is_needed")?;
        if is_needed {
            tracing::warn!(
                "handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is \
                 too old: run `postrider init --inbox` and restart the consumer"
            );
        }
        Ok(is_needed)
    }

    /// Returns the result of a call that detects crashes or freezes, or `None` if the inbox does not have the function.
    pub(crate) fn optional<T>(&self, answer: Result<T, BoxError>) -> Result<Option<T>, BoxError> {
        match answer {
            Err(error) if sqlstate(&*error) == UNDEFINED_FUNCTION => {
                if !self.warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!("crashes and freezes are not detected: run `postrider init --inbox`");
                }
                Ok(None)
            }
            answer => Ok(Some(answer?)),
        }
    }
}
