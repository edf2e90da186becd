//! Writing events, claiming, committing and recording failures with sqlx 0.8.
//!
#![cfg_attr(feature = "all-tests", doc = "```")]
#![cfg_attr(not(feature = "all-tests"), doc = "```no_run")]
//! use postrider_inbox::{Inbox, Message, Verdict};
//!
//! # async fn acknowledge() {}
//! # async fn dead_letter() {}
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
//!     Verdict::Mismatch | Verdict::Early => dead_letter().await,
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

mod calls;
pub(crate) mod query;

/// sqlx 0.8 runs any text as a statement.
pub(crate) use std::convert::identity as trusted;

pub(crate) use ::sqlx;
use ::sqlx::{PgConnection, Postgres, Transaction};
pub use calls::{cancel, cancel_timer, cancel_timer_of, commit, emit, schedule};

use crate::error::Error;
use crate::inbox::{Failed, Inbox, Message, Verdict};

impl Inbox {
    /// Like [`Inbox::claim`], in a transaction of sqlx 0.8. Preparing the statement takes an extra round trip. It
    /// stays prepared if the connection has other prepared statements.
    pub async fn claim_sqlx(
        &self,
        transaction: &mut Transaction<'_, Postgres>,
        message: Message<'_>,
    ) -> Result<Verdict, Error> {
        Verdict::parse(&calls::claim(self, transaction, message).await?)
    }

    /// Like [`Inbox::record_failure`], with sqlx 0.8. Call it after the rollback, outside any transaction.
    pub async fn record_failure_sqlx(
        &self,
        connection: &mut PgConnection,
        message: Message<'_>,
        error: &str,
    ) -> Result<Option<Failed>, Error> {
        Ok(calls::record_failure(self, connection, message, error).await?)
    }
}

impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        query::known_error(&error).unwrap_or(Self::Sqlx(error))
    }
}
