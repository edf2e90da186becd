//! Keeps the consumer working on the inbox of an earlier release.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use super::connect::Database;
use crate::error::Error;

/// Whether the default isolation level needs a newer inbox. The function `inbox_guard` came with the other levels.
const NEEDS_NEWER_INBOX: &str = "
    select current_setting('default_transaction_isolation') not in ('read committed', 'read uncommitted')
        and not exists (select from pg_catalog.pg_proc where proname = 'inbox_guard')";

#[derive(Debug, Default)]
pub(super) struct Fallbacks {
    warned: AtomicBool,
}

impl Fallbacks {
    /// Selects READ COMMITTED for a connection's handlers if the inbox supports no other level.
    pub(super) async fn adapt(database: &mut Database) -> Result<(), Error> {
        database.read_committed =
            database.client.query_typed_one(NEEDS_NEWER_INBOX, &[]).await?.try_get(0)?;
        if database.read_committed {
            tracing::warn!(
                "handlers run in READ COMMITTED instead of the configured isolation level, because the inbox is \
                 too old: run `postrider init --inbox` and restart the consumer"
            );
        }
        Ok(())
    }

    /// Returns the row of a call that detects crashes or freezes, or `None` if the inbox does not have the function.
    pub(super) fn optional(&self, answer: Result<Row, tokio_postgres::Error>) -> Result<Option<Row>, Error> {
        match answer {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_FUNCTION) => {
                if !self.warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!("crashes and freezes are not detected: run `postrider init --inbox`");
                }
                Ok(None)
            }
            answer => Ok(Some(answer?)),
        }
    }
}
