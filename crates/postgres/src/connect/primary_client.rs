//! Keeps statements on the primary when Pgpool-II balances reads.
//!
//! Pgpool-II sends a `SELECT` to a standby unless it starts with a certain comment, even inside a transaction. A standby
//! has an older quarantine and no valid lease. Pgpool-II cannot be detected without causing an error in the server's log,
//! so every query for rows gets the comment. It always sends a string of several statements to the primary alone.

use tokio_postgres::types::{BorrowToSql, ToSql, Type};
use tokio_postgres::{Client, Error, Row, RowStream, SimpleQueryMessage, Statement};

/// A statement parameter and its type.
pub type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// The methods of [`Client`] that Postrider uses.
pub(crate) struct PrimaryClient(pub(super) Client);

/// Marks a query for the primary.
pub(super) fn on_primary(sql: &str) -> String {
    format!("/*NO LOAD BALANCE*/ {sql}")
}

impl PrimaryClient {
    pub(crate) async fn batch_execute(&self, sql: &str) -> Result<(), Error> {
        // On its own, such a statement would also go to the standby, which has not seen the transaction begin.
        if ["savepoint ", "release ", "rollback to "].iter().any(|start| sql.starts_with(start)) {
            return self.0.batch_execute(&format!("{sql}; select")).await;
        }
        self.0.batch_execute(sql).await
    }

    pub(crate) async fn simple_query(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, Error> {
        self.0.simple_query(&on_primary(sql)).await
    }

    pub(crate) async fn query_typed(
        &self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        self.0.query_typed(&on_primary(sql), parameters).await
    }

    pub(crate) async fn query_typed_one(
        &self,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Row, Error> {
        self.0.query_typed_one(&on_primary(sql), parameters).await
    }

    pub(crate) async fn query_typed_raw(
        &self,
        sql: &str,
        parameters: impl IntoIterator<Item = (impl BorrowToSql, Type)>,
    ) -> Result<RowStream, Error> {
        self.0.query_typed_raw(&on_primary(sql), parameters).await
    }

    pub(crate) async fn execute_typed(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<u64, Error> {
        self.0.execute_typed(&on_primary(sql), parameters).await
    }

    pub(crate) async fn prepare(&self, sql: &str) -> Result<Statement, Error> {
        self.prepare_typed(sql, &[]).await
    }

    pub(crate) async fn prepare_typed(&self, sql: &str, types: &[Type]) -> Result<Statement, Error> {
        self.0.prepare_typed(&on_primary(sql), types).await
    }

    pub(crate) async fn execute(
        &self,
        prepared: &Statement,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<u64, Error> {
        self.0.execute(prepared, values).await
    }

    pub(crate) async fn query_one(
        &self,
        prepared: &Statement,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, Error> {
        self.0.query_one(prepared, values).await
    }
}
