//! Asks the server about a transaction on another connection.
//!
//! A *ticket* consists of a transaction's id and the identity of the running server. The identity is needed because
//! another server, or the same one after a crash, can use that id again.

use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::types::Type;

use super::connections::Connections;
use crate::consumer::database::driver::Answer;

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
    /// Asks whether the server still has this transaction.
    pub(crate) fn is_in_progress<'a>(&'a self, ticket: &'a str) -> Answer<'a, bool> {
        self.ask(ticket, "is_in_progress")
    }

    /// Completes when the server has answered that this transaction is over. An error proves nothing.
    pub(crate) async fn wait_until_ended(&self, ticket: &str) {
        while self.is_in_progress(ticket).await.unwrap_or(true) {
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
