//! Postrider's inbox: handles each message once, although the broker may deliver it several times.
//!
//! A consumer that crashes between its commit and its acknowledgement receives the message again. The inbox is a
//! table in the consumer's database that detects this. The consumer claims the message in the same transaction as
//! its work, so both commit or neither does, and the claim's verdict says whether the work is still to be done.
//!
//! ```
//! use postrider_inbox::{Inbox, Message, Verdict};
//!
//! # async fn acknowledge() {}
//! # async fn park() {}
//! # async fn consume(client: &mut tokio_postgres::Client, body: &[u8]) -> anyhow::Result<()> {
//! let inbox = Inbox::new("report-worker");
//! let transaction = client.transaction().await?;
//! match inbox.claim(&transaction, Message::new("E-42").content(body)).await? {
//!     Verdict::Process => {
//!         transaction.execute("update report set counter = counter + 1 where id = 'daily'", &[]).await?;
//!         postrider_inbox::commit(transaction).await?;
//!         acknowledge().await;
//!     }
//!     Verdict::Duplicate | Verdict::Stale => acknowledge().await,
//!     Verdict::Mismatch | Verdict::Early => park().await,
//! }
//! # Ok(())
//! # }
//! # #[tokio::main]
//! # async fn main() -> anyhow::Result<()> {
//! #     let scope = testenv::Scope::shared("doc claim").await?;
//! #     let mut client = scope.connect().await?;
//! #     client.batch_execute(postrider_inbox::INBOX_SQL).await?;
//! #     client.batch_execute("create table report as select 'daily' as id, 6::bigint as counter").await?;
//! #     for _ in 0..2 {
//! #         consume(&mut client, b"body").await?;
//! #         let counter: i64 = client.query_one("select counter from report", &[]).await?.get(0);
//! #         assert_eq!(counter, 7);
//! #     }
//! #     Ok(())
//! # }
//! ```
//!
//! # Rules
//!
//! - *Claim first, in the same transaction as the work.* Otherwise a crash can lose or repeat the work.
//! - *Acknowledge after the commit.* Otherwise a crash loses the message.
//! - *Commit with [`commit`].* A plain COMMIT of a failed transaction rolls back without an error.
//! - *Use READ COMMITTED, or retry serialization failures.* At other isolation levels, a claim gives
//!   [`Error::NotReadCommitted`] unless the transaction has run `set local postrider.any_isolation = on`. The
//!   consumer loop does that, and retries.
//! - *Use [`TwoPhase`] for effects outside the database,* such as sending an email, which cannot be rolled back.
//! - *Pass the body to [`Message::content`].* Otherwise a sender that reuses an id for different content has its
//!   second message silently treated as a duplicate.
//!
//! [`INBOX_SQL`] creates the database objects. The consumer's login must be a member of `postrider_consumer`.
//!
//! The [`outbox`] module writes events.
//!
//! # Features
//!
//! - `consumer` (default): the [`consumer`] module, a complete consumer loop that retries, defers or parks the
//!   messages that fail.
//! - `sqlx`: events and claims in sqlx transactions, and a consumer that uses the application's pool.

#[cfg(feature = "consumer")]
pub mod consumer;
mod error;
mod inbox;
pub mod outbox;
#[cfg(feature = "sqlx")]
pub mod sqlx;
#[cfg(feature = "sqlx")]
mod sqlx_query;
mod two_phase;

pub use error::Error;
pub use inbox::{Failed, Inbox, Message, Verdict, commit, content_sha256};
pub use two_phase::{Begun, Fence, TwoPhase};

/// The idempotent SQL script that creates the inbox, including its deferred messages. Run it as an administrator.
pub const INBOX_SQL: &str =
    concat!(include_str!("../inbox.sql"), "\n", include_str!("../inbox_deferred.sql"));

// The files are links to those in `sql/`. Where Git does not create links, they contain only the paths.
const _: () =
    assert!(INBOX_SQL.len() > 100, "inbox.sql must be a symbolic link: clone with core.symlinks=true");
