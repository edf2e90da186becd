//! Writing events, claiming, committing and recording failures with sqlx.
//!
//! ```
//! use postrider_inbox::{Inbox, Message, Verdict};
//!
//! # async fn acknowledge() {}
//! # async fn park() {}
//! # async fn consume(pool: &sqlx::PgPool, body: &[u8]) -> anyhow::Result<()> {
//! let inbox = Inbox::new("report-worker");
//! let mut transaction = pool.begin().await?;
//! match inbox.claim_sqlx(&mut transaction, Message::new("E-42").content(body)).await? {
//!     Verdict::Process => {
//!         sqlx::query("update report set counter = counter + 1 where id = 'daily'")
//!             .execute(&mut *transaction)
//!             .await?;
//!         postrider_inbox::sqlx::commit(transaction).await?;
//!         acknowledge().await;
//!     }
//!     Verdict::Duplicate | Verdict::Stale => acknowledge().await,
//!     Verdict::Mismatch | Verdict::Early => park().await,
//! }
//! # Ok(())
//! # }
//! # #[tokio::main]
//! # async fn main() -> anyhow::Result<()> {
//! #     let scope = testenv::Scope::shared("doc sqlx").await?;
//! #     let client = scope.connect().await?;
//! #     client.batch_execute(postrider_inbox::INBOX_SQL).await?;
//! #     client.batch_execute("create table report as select 'daily' as id, 6::bigint as counter").await?;
//! #     let pool = sqlx::PgPool::connect(&scope.admin_url()).await?;
//! #     for _ in 0..2 {
//! #         consume(&pool, b"body").await?;
//! #         let counter: i64 = client.query_one("select counter from report", &[]).await?.get(0);
//! #         assert_eq!(counter, 7);
//! #     }
//! #     Ok(())
//! # }
//! ```

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sqlx::{Executor as _, PgConnection, Postgres, Row as _, Transaction};

use crate::error::Error;
use crate::inbox::{CLAIM, Failed, Inbox, Message, SET_BASELINE, Verdict, can_skip_baseline, storable_texts};
use crate::outbox::{Call, NewEvent, OutboxError};
use crate::sqlx_query::fetch_optional;

impl Inbox {
    /// Like [`Inbox::claim`], in an sqlx transaction. The first call on a connection takes an extra round
    /// trip to prepare the statement.
    pub async fn claim_sqlx(
        &self,
        transaction: &mut Transaction<'_, Postgres>,
        message: Message<'_>,
    ) -> Result<Verdict, Error> {
        let (aggregate, seq) = message.sequence.unzip();
        let verdict = sqlx::query(CLAIM)
            .bind(self.consumer())
            .bind(message.id)
            .bind(message.source)
            .bind(aggregate)
            .bind(seq)
            .bind(self.start_at_one)
            .bind(message.hash())
            .fetch_one(&mut **transaction)
            .await?;
        Verdict::parse(verdict.try_get(0)?)
    }

    /// Like [`Inbox::record_failure`], with sqlx. Call it after the rollback, outside any transaction.
    pub async fn record_failure_sqlx(
        &self,
        connection: &mut PgConnection,
        message: Message<'_>,
        error: &str,
    ) -> Result<Option<Failed>, Error> {
        self.set_baseline_sqlx(connection, message).await?;
        let [error, ascii] = storable_texts(error);
        match self.record_sqlx(connection, message, &error).await {
            Err(Error::Argument(_)) if error != ascii => self.record_sqlx(connection, message, &ascii).await,
            recorded => recorded,
        }
    }

    async fn set_baseline_sqlx(
        &self,
        connection: &mut PgConnection,
        message: Message<'_>,
    ) -> Result<(), Error> {
        let Some((aggregate, seq)) = self.baseline(message) else { return Ok(()) };
        let set = sqlx::query(SET_BASELINE)
            .bind(self.consumer())
            .bind(message.id)
            .bind(aggregate)
            .bind(seq)
            .bind(message.source)
            .execute(connection);
        match set.await {
            Ok(_) => Ok(()),
            Err(sqlx::Error::Database(error))
                if error.code().is_some_and(|code| can_skip_baseline(&code)) =>
            {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn record_sqlx(
        &self,
        connection: &mut PgConnection,
        message: Message<'_>,
        error: &str,
    ) -> Result<Option<Failed>, Error> {
        // Reading the time as a number avoids depending on one of sqlx's date and time features.
        let failed = sqlx::query(
            "select attempts, extract(epoch from first_failed_at)::float8
             from postrider.inbox_record_failure($1, $2, $3, $4)",
        )
        .bind(self.consumer())
        .bind(message.id)
        .bind(error)
        .bind(message.source)
        .fetch_one(connection)
        .await?;
        Ok(match failed.try_get(0)? {
            Some(attempts) => {
                let first_at = UNIX_EPOCH + Duration::from_secs_f64(failed.try_get(1)?);
                Some(Failed { attempts, first_at })
            }
            None => None,
        })
    }
}

/// Like [`commit`](crate::commit), for sqlx, which does not detect an aborted transaction either.
///
/// # Errors
///
/// SQLSTATE 25P02 if the transaction was aborted, 25P01 if it has ended, or any error from the commit.
pub async fn commit(mut transaction: Transaction<'_, Postgres>) -> Result<(), sqlx::Error> {
    transaction.execute("savepoint postrider_commit").await?;
    transaction.commit().await
}

/// Like [`outbox::emit`](crate::outbox::emit), in an sqlx transaction.
pub async fn emit(
    transaction: &mut Transaction<'_, Postgres>,
    event: NewEvent,
) -> Result<String, OutboxError> {
    run(transaction, Call::emit(event)?).await
}

/// Like [`outbox::schedule`](crate::outbox::schedule), in an sqlx transaction.
pub async fn schedule(
    transaction: &mut Transaction<'_, Postgres>,
    event: NewEvent,
    due_at: impl Into<SystemTime>,
    name: Option<&str>,
) -> Result<String, OutboxError> {
    run(transaction, Call::schedule(event, due_at.into(), name)?).await
}

/// Like [`outbox::cancel`](crate::outbox::cancel), in an sqlx transaction.
pub async fn cancel(transaction: &mut Transaction<'_, Postgres>, id: &str) -> Result<(), OutboxError> {
    run(transaction, Call::cancel(id)).await.map(drop)
}

/// Like [`outbox::cancel_timer`](crate::outbox::cancel_timer), in an sqlx transaction.
pub async fn cancel_timer(
    transaction: &mut Transaction<'_, Postgres>,
    aggregate_type: &str,
    aggregate_id: &str,
    name: &str,
) -> Result<(), OutboxError> {
    run(transaction, Call::cancel_timer(aggregate_type, aggregate_id, name)).await.map(drop)
}

async fn run(connection: &mut PgConnection, call: Call) -> Result<String, OutboxError> {
    let row = fetch_optional(connection, &call.statement(), &call.parameters()).await?;
    Ok(row.ok_or(sqlx::Error::RowNotFound)?.try_get(0)?)
}
