//! A fresh database with the inbox installed.

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::{INBOX_SQL, Inbox, Message, Verdict};
use testenv::{Scope, Sql, eventually};

pub(crate) use testenv::LIMIT;

pub(crate) struct InboxDatabase {
    pub(crate) scope: Scope,
}

impl InboxDatabase {
    /// Creates the database, installs the inbox and runs the DDL in `tables`.
    pub(crate) async fn new(test: &str, tables: &str) -> Result<Self> {
        let scope = Scope::shared_with_schema(test, INBOX_SQL).await?;
        let sql = scope.connect().await?;
        sql.batch_execute(tables).await.context("create the test's tables")?;
        Ok(Self { scope })
    }

    pub(crate) async fn connect(&self) -> Result<Sql> {
        self.scope.connect().await
    }

    /// Runs a query that returns a single `bigint`.
    pub(crate) async fn number(&self, query: &str) -> Result<i64> {
        let row = self.connect().await?.query_one(query, &[]).await;
        Ok(row.with_context(|| format!("run {query}"))?.get(0))
    }

    /// Terminates a session, which rolls back its transaction as a client crash would.
    pub(crate) async fn kill(&self, pid: i32) -> Result<()> {
        let sql = self.connect().await?;
        let killed: bool = sql.query_one("select pg_terminate_backend($1)", &[&pid]).await?.get(0);
        ensure!(killed, "session {pid} was not there");
        eventually(format!("session {pid} to end"), LIMIT, async || {
            let session = sql.query_opt("select from pg_stat_activity where pid = $1", &[&pid]).await?;
            Ok(session.is_none().then_some(()))
        })
        .await
    }

    /// Waits until a session is blocked by a lock.
    pub(crate) async fn wait_blocked(&self, pid: i32) -> Result<()> {
        let sql = self.connect().await?;
        eventually(format!("session {pid} to wait"), LIMIT, async || {
            let row = sql.query_one("select cardinality(pg_blocking_pids($1))", &[&pid]).await?;
            Ok((row.get::<_, i32>(0) > 0).then_some(()))
        })
        .await
    }
}

/// The session's backend process id.
pub(crate) async fn pid(sql: &Sql) -> Result<i32> {
    Ok(sql.query_one("select pg_backend_pid()", &[]).await?.get(0))
}

/// Claims a message, runs the SQL in `work` if the verdict is `Process`, and commits.
pub(crate) async fn deliver(
    sql: &mut Sql,
    inbox: &Inbox,
    message: Message<'_>,
    work: &str,
) -> Result<Verdict> {
    let transaction = sql.transaction().await?;
    let verdict = inbox.claim(&transaction, message).await?;
    if verdict == Verdict::Process {
        transaction.batch_execute(work).await?;
    }
    transaction.commit().await?;
    Ok(verdict)
}
