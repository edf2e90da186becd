//! Asks the server about a transaction on another connection.
//!
//! A *ticket* consists of a transaction's id and the identity of the running server. The identity is needed because
//! another server, or the same one after a crash, can use that id again.

use std::time::Duration;

use futures_util::TryFutureExt as _;
use tokio::time::sleep;
use tokio_postgres::types::Type;

use super::connections::Connections;
use crate::consumer::database::driver::Answer;
use crate::consumer::errors::BoxError;

/// Changes at every start of the server. From PostgreSQL 15, it also changes at every recovery from a crash.
macro_rules! server_run {
    () => {
        "concat(extract(epoch from pg_postmaster_start_time()), '/', \
        case when current_setting('server_version_num')::integer >= 150000 \
        then extract(epoch from pg_stat_get_bgwriter_stat_reset_time()) end)"
    };
}

/// An output column with the ticket of the current transaction.
pub(crate) const TICKET: &str = concat!("concat(pg_current_xact_id(), ' ', ", server_run!(), ") as ticket");

const QUESTION: &str = concat!(
    "select case when split_part($1, ' ', 2) = ",
    server_run!(),
    " then pg_xact_status(split_part($1, ' ', 1)::xid8) end is not distinct from 'in progress' as is_in_progress, \
    split_part($1, ' ', 2) <> ",
    server_run!(),
    " as has_restarted"
);

/// The pause between two questions about a late commit or a slow handler.
const INTERVAL: Duration = Duration::from_secs(2);

impl Connections {
    /// Asks whether the server still has a transaction that the caller keeps open until the answer arrives.
    ///
    /// Every connection of the application's pool may be waiting for that transaction's locks. The question therefore
    /// waits neither for the pool nor for the other questions, which use the pool, unless it cannot connect.
    pub(super) async fn is_in_progress(&self, ticket: &str) -> Result<bool, BoxError> {
        let mut loan = self.borrow_outside_pool().or_else(|_| self.borrow()).await?;
        loan.call(QUESTION, &[(&ticket, Type::TEXT)]).await?.try_get("is_in_progress")
    }

    /// Completes when the server has answered that this transaction is over. An error proves nothing.
    pub(crate) async fn wait_until_ended(&self, ticket: &str) {
        while self.ask(ticket, "is_in_progress").await.unwrap_or(true) {
            sleep(INTERVAL).await;
        }
    }

    /// Completes when the server has restarted or failed over since it gave out a handler's ticket. The questions also
    /// reveal a silent database. The transaction's status proves nothing, because the handler can end it itself.
    pub(super) async fn wait_until_restarted(&self, ticket: &str) {
        loop {
            sleep(INTERVAL).await;
            // A slow handler gives no reason to wait for a pool.
            if self.waits.under_way() >= 2 * self.workers {
                continue;
            }
            match self.ask(ticket, "has_restarted").await {
                Ok(true) => return,
                Ok(false) => {}
                Err(_) => self.waits.report_if_silent(),
            }
        }
    }

    /// Returns one column of the answer. The future is boxed because it runs a transaction itself.
    fn ask<'a>(&'a self, ticket: &'a str, column: &'static str) -> Answer<'a, bool> {
        Box::pin(async move {
            let _turn = self.questions.lock().await;
            self.call(QUESTION, &[(&ticket, Type::TEXT)]).await?.try_get(column)
        })
    }
}
