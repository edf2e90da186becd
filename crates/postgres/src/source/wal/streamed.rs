//! Runs the [`Assembler`] for streamed transactions, and answers its questions with queries.

use std::collections::BTreeSet;

use bytes::Bytes;
use postrider_relay::internal::{Assembler, Committed, EventTables, Question};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::connect::wire::WireError;
use crate::preflight::coverage::Coverage;
use crate::source::wal::walsender::Protocol;
use crate::sql::target::RelayTarget;

/// Why the stream cannot continue with [`Protocol::Streaming`].
#[derive(Clone, Debug)]
pub(super) struct Doubt(pub(super) String);

/// The streamed transactions of one replication connection.
pub(super) struct StreamedTransactions {
    assembler: Assembler,
    admin: Admin,
    slot: String,
    outboxes: Vec<u32>,
}

/// The OIDs of the tables that a session with this coverage follows.
pub(super) fn followed_oids(coverage: Option<&Coverage>) -> Vec<u32> {
    coverage.into_iter().flat_map(Coverage::followed_tables).map(|table| table.oid).collect()
}

impl StreamedTransactions {
    /// Returns `None` if the protocol has no streamed transactions.
    pub(super) fn new(
        protocol: Protocol,
        admin: &Admin,
        target: &RelayTarget,
        outboxes: &[u32],
    ) -> Option<Self> {
        let Protocol::Streaming { bytes_max } = protocol else { return None };
        let names = target.tables_with_command().into_iter().map(|name| (name.schema, name.table)).collect();
        Some(Self {
            assembler: Assembler::new(EventTables { oids: outboxes.to_vec(), names }, bytes_max),
            admin: admin.clone(),
            slot: target.slot().to_owned(),
            outboxes: outboxes.to_vec(),
        })
    }

    /// Handles one pgoutput message. Afterwards, call [`Self::next_message`] until it returns `None`.
    pub(super) async fn on_message(&mut self, message: Bytes) -> Result<(), Doubt> {
        match self.assembler.on_message(message).map_err(|error| Doubt(error.to_string()))? {
            None => {}
            Some(Question::TablesAltered { xid, is_first }) => {
                Box::pin(self.check_tables(xid, is_first)).await?;
            }
            Some(Question::RolledBack(committed)) => {
                let rolled_back = Box::pin(self.rolled_back(&committed)).await?;
                self.assembler.release(committed, &rolled_back);
            }
        }
        Ok(())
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
            .then(|| Doubt(format!("the server could not stream an open transaction: {error}")))
    }

    /// A rollback is recorded before the transaction continues. A subtransaction that is still in progress therefore belongs
    /// to the commit, which is not visible yet.
    async fn rolled_back(&self, committed: &Committed) -> Result<BTreeSet<u32>, Doubt> {
        let xid = committed.xid();
        let ids: Vec<u32> = committed.subtransactions().into_iter().chain([xid]).collect();
        let started = self.admin.0.primary.as_ref().map(|primary| primary.started.as_str());
        let parameters: [Parameter<'_>; 2] = [(&ids, Type::OID_ARRAY), (&started, Type::TEXT)];
        let rows = self.query(xid, include_str!("streamed/statuses.sql"), &parameters).await?;
        let statuses =
            rows.iter().filter_map(|row| Some((row.get("xid"), row.get::<_, Option<&str>>("status")?)));
        let aborted = statuses.clone().filter(|(_, status)| *status == "aborted");
        let rolled_back: BTreeSet<u32> = aborted.map(|(xid, _)| xid).collect();
        if statuses.count() < ids.len() || rolled_back.contains(&xid) {
            return Err(Doubt(format!(
                "the server cannot say which savepoints of transaction {xid} were rolled back"
            )));
        }
        Ok(rolled_back)
    }

    async fn check_tables(&self, xid: u32, is_first: bool) -> Result<(), Doubt> {
        let parameters: [Parameter<'_>; 3] = [
            (&self.slot, Type::TEXT),
            (&self.outboxes, Type::OID_ARRAY),
            (&is_first.then_some(xid), Type::OID),
        ];
        let rows = self.query(xid, include_str!("streamed/tables_altered.sql"), &parameters).await?;
        // The first schemas do not record the OIDs.
        if self.outboxes.is_empty() || rows.first().is_none_or(|row| row.get("is_altered")) {
            return Err(Doubt(format!(
                "an outbox table may have been altered during a savepoint that transaction {xid} has rolled back"
            )));
        }
        Ok(())
    }

    async fn query(
        &self,
        xid: u32,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Doubt> {
        let what = format!("check the savepoints of transaction {xid}");
        let rows =
            self.admin.query_within(&what, Operation::Relay, QUERY_TIMEOUT, statement, parameters).await;
        rows.map_err(|error| Doubt(format!("failed to {error}")))
    }
}
