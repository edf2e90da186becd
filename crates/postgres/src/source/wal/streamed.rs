//! Runs the [`Assembler`] for streamed transactions, and answers its questions with queries.

pub(crate) mod definitions;
pub(crate) mod statuses;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use postrider_relay::{Assembler, Committed, Question};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::connect::admin::Admin;
use crate::connect::wire::WireError;
use crate::error::Error;
use crate::source::wal::walsender::Protocol;
use definitions::{Definitions, Obstacle, Scope};
use statuses::Statuses;

/// A question is repeated after these pauses, which cost far less than a fallback.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_millis(800)];

/// Why the stream cannot continue with [`Protocol::Streaming`].
#[derive(Clone, Debug)]
pub(super) struct Doubt {
    pub(super) cause: String,
    /// The streamed transactions that were open. The doubt would arise again until they have ended.
    pub(super) transactions: Vec<u32>,
}

/// The streamed transactions of one replication connection.
pub(super) struct StreamedTransactions {
    assembler: Assembler,
    /// The session's current SQL connection.
    connection: watch::Sender<Admin>,
    scope: Scope,
    /// The definitions before the walsender started.
    baseline: Definitions,
    /// The latest definitions, and how many reads of the socket had preceded them.
    latest: Option<(Definitions, u64)>,
}

impl StreamedTransactions {
    /// Call this before a walsender starts. Returns `None` if the protocol has no streamed transactions.
    pub(super) async fn prepare(
        protocol: Protocol,
        connection: &watch::Sender<Admin>,
        scope: Scope,
    ) -> Result<Option<Self>, Obstacle> {
        let Protocol::Streaming { bytes_max } = protocol else { return Ok(None) };
        let admin = connection.borrow().clone();
        let baseline = Box::pin(scope.read_baseline(&admin)).await?;
        let assembler = Assembler::new(baseline.tables.clone(), bytes_max);
        Ok(Some(Self { assembler, connection: connection.clone(), scope, baseline, latest: None }))
    }

    /// Handles one pgoutput message, which was complete after this many `reads` of the socket. Afterwards, call
    /// [`Self::next_message`] until it returns `None`.
    pub(super) async fn on_message(&mut self, message: Bytes, reads: u64) -> Result<(), Doubt> {
        match self.assembler.on_message(message) {
            Ok(None) => Ok(()),
            Ok(Some(question)) => Box::pin(self.answer(question, reads)).await,
            Err(error) => Err(self.doubt(error.to_string())),
        }
    }

    /// Returns the next message of protocol 1.
    pub(super) fn next_message(&mut self) -> Option<Bytes> {
        self.assembler.next_message()
    }

    pub(super) fn is_in_block(&self) -> bool {
        self.assembler.is_in_block()
    }

    /// Returns a doubt if protocol 1 might not have this error. The server can fail at a row that is rolled back later.
    pub(super) fn on_error(&self, error: &WireError) -> Option<Doubt> {
        // Class 57 means that an operator has ended the session or the server.
        let is_decoding_error = matches!(error, WireError::Server { code, .. } if !code.starts_with("57"));
        (is_decoding_error && self.is_in_block())
            .then(|| self.doubt(format!("the server could not stream an open transaction: {error}")))
    }

    async fn answer(&mut self, question: Question, reads: u64) -> Result<(), Doubt> {
        match question {
            Question::DefinitionsChanged(xid) => self.check_definitions(xid, reads).await,
            Question::RolledBack(committed) => {
                let rolled_back = self.rolled_back(&committed).await?;
                self.assembler.release(committed, &rolled_back);
                Ok(())
            }
            Question::Abandoned => {
                let rolled_back = self.statuses(&self.assembler.open_transactions()).await?.rolled_back();
                self.assembler.make_room(&rolled_back).map_err(|error| self.doubt(error.to_string()))
            }
        }
    }

    /// A block has only WAL that was written before the block began. One query therefore covers all blocks that had begun to
    /// arrive, which keeps small blocks from costing a round trip each.
    async fn check_definitions(&mut self, xid: u32, reads: u64) -> Result<(), Doubt> {
        let scope = &self.scope;
        let definitions = match self.latest.take() {
            Some((definitions, earlier_reads)) if earlier_reads == reads => definitions,
            _ => self.ask(|admin| async move { scope.read(&admin).await }).await?,
        };
        if let Some(obstacle) = &definitions.obstacle {
            return Err(self.doubt(obstacle.to_string()));
        }
        if !definitions.are_older_than(xid, &self.baseline) {
            return Err(self.doubt(format!(
                "an outbox table, its types or the publication may have been altered since transaction {xid} began"
            )));
        }
        self.latest = Some((definitions, reads));
        Ok(())
    }

    /// A rollback is recorded before the transaction continues. A subtransaction that is still in progress therefore belongs
    /// to the commit, which is not visible yet.
    async fn rolled_back(&self, committed: &Committed) -> Result<BTreeSet<u32>, Doubt> {
        let xid = committed.xid();
        let ids: Vec<u32> = committed.subtransactions().into_iter().chain([xid]).collect();
        let statuses = self.statuses(&ids).await?;
        let rolled_back = statuses.rolled_back();
        if statuses.known() < ids.len() || rolled_back.contains(&xid) {
            return Err(self.doubt(format!(
                "the server cannot say which savepoints of transaction {xid} were rolled back"
            )));
        }
        Ok(rolled_back)
    }

    async fn statuses(&self, xids: &[u32]) -> Result<Statuses, Doubt> {
        let started = self.scope.started.as_deref();
        self.ask(|admin| async move { Statuses::read(&admin, started, xids).await }).await
    }

    async fn ask<T, F>(&self, query: impl Fn(Admin) -> F) -> Result<T, Doubt>
    where
        F: Future<Output = Result<T, Error>>,
    {
        for pause in RETRY_PAUSES {
            if let Ok(answer) = self.ask_once(&query).await {
                return Ok(answer);
            }
            sleep(pause).await;
        }
        self.ask_once(&query).await.map_err(|error| self.doubt(format!("failed to {error}")))
    }

    /// Uses a new connection if the session's has died since the last check, or is in a transaction. `age()` would then count
    /// from an old transaction id.
    async fn ask_once<T, F>(&self, query: &impl Fn(Admin) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let admin = self.connection.borrow().clone();
        if !admin.0.client.is_in_transaction()
            && let Ok(answer) = query(admin.clone()).await
        {
            return Ok(answer);
        }
        let admin = Box::pin(Admin::connect(&admin.pinned_server())).await?;
        self.connection.send_replace(admin.clone());
        query(admin).await
    }

    fn doubt(&self, cause: String) -> Doubt {
        Doubt { cause, transactions: self.assembler.open_transactions() }
    }
}
