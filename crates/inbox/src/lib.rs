//! Postrider's library: writes events in your transactions, and handles each message once.
//!
//! # Writing an event
//!
//! [`outbox::emit`] writes an event in the same transaction as your data, so both commit or neither does. The relay
//! then publishes it to RabbitMQ.
//!
//! ```
//! use postrider_inbox::outbox::{NewEvent, emit};
//!
//! #[derive(serde::Serialize)]
//! struct Order {
//!     total: i64,
//! }
//!
//! async fn place_order(client: &mut tokio_postgres::Client, id: i64, order: &Order) -> anyhow::Result<()> {
//!     let transaction = client.transaction().await?;
//!     transaction.execute("insert into orders values ($1, $2)", &[&id, &order.total]).await?;
//!     emit(&transaction, NewEvent::new("order", id, "placed", order)).await?;
//!     Ok(transaction.commit().await?)
//! }
//! ```
//!
//! # Handling messages
//!
//! The broker can deliver a message several times. A [`consumer::Consumer`] records each message in the *inbox*, a table
//! in your database, in the same transaction as the handler's work. The work therefore takes effect once.
//!
//! A message that fails is stored in the database, and retried for three days. Later messages of its
//! aggregate wait behind it, and all others continue.
//!
//! ```
//! use postrider_inbox::Inbox;
//! use postrider_inbox::consumer::{Consumer, Event, Handle, HandleError, Settings, Urls};
//! use tokio_postgres::Transaction;
//!
//! #[derive(serde::Deserialize)]
//! struct Order {
//!     total: i64,
//! }
//!
//! struct Revenue;
//!
//! impl Handle for Revenue {
//!     async fn handle(&self, event: &Event, transaction: &Transaction<'_>) -> Result<(), HandleError> {
//!         // A payload that does not parse is poison: the message waits for an operator.
//!         let order: Order = event.json()?;
//!         let tenant = event.header_str("tenant");
//!         // Errors of the database and of anyhow are retried.
//!         transaction.execute("insert into revenue values ($1, $2)", &[&tenant, &order.total]).await?;
//!         Ok(())
//!     }
//! }
//!
//! async fn consume(urls: Urls) {
//!     Consumer::new(Settings::new("reports"), Inbox::new("report-worker"), urls, Revenue)
//!         .run(async { drop(tokio::signal::ctrl_c().await) })
//!         .await;
//! }
//! ```
//!
//! `postrider init --inbox` or [`INBOX_SQL`] creates the inbox. The consumer's login must be a member of
//! `postrider_consumer`.
//!
//! # Features
//!
//! | Feature | Effect |
//! | --- | --- |
//! | `consumer` (default) | The [`consumer`] module. Without it, the crate has no AMQP client. |
//! | `sqlx` | For sqlx 0.8: `sqlx::emit`, and `Consumer::with_pool` with a `consumer::HandleSqlx` |
//! | `sqlx-0_9` | For sqlx 0.9: `sqlx_0_9::emit`, and `Consumer::with_pool_0_9` with a `sqlx_0_9::HandleSqlx`. |
//! | `metrics-0_25` (default) | The loop reports to a recorder of `metrics` 0.25, as well as to one of 0.24. |
//!
//! `consumer` turns on the feature `ring` of rustls. If another dependency turns on `aws_lc_rs`, rustls cannot choose
//! between them and panics. Call `rustls::crypto::ring::default_provider().install_default()`, or the same for the other
//! provider, at the start of `main`.
//!
//! # A loop of your own
//!
//! Claim the message in the same transaction as its work. The verdict says whether the work is still to be done.
//!
#![cfg_attr(feature = "all-tests", doc = "```")]
#![cfg_attr(not(feature = "all-tests"), doc = "```no_run")]
//! use postrider_inbox::{Inbox, Message, Verdict};
//!
//! # async fn acknowledge() {}
//! # async fn dead_letter() {}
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
//!     Verdict::Mismatch | Verdict::Early => dead_letter().await,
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
//! - *Claim first, in the same transaction as the work.* Otherwise a crash can lose or repeat the work.
//! - *Acknowledge after the commit.* Otherwise a crash loses the message.
//! - *Commit with [`commit`].* A plain COMMIT of a failed transaction rolls back without an error.
//! - *Use READ COMMITTED, or retry serialization failures.* At other isolation levels, a claim gives
//!   [`Error::NotReadCommitted`] unless the transaction has run `set local postrider.any_isolation = on`. The
//!   consumer loop does that, and retries.
//! - *Use [`TwoPhase`] for effects outside the database,* such as sending an email, which cannot be rolled back.
//! - *Pass the body to [`Message::content`].* Otherwise a sender that reuses an id for different content has its
//!   second message silently treated as a duplicate.

#[cfg(feature = "consumer")]
pub mod consumer;
mod error;
mod inbox;
pub mod outbox;
mod routing;
#[cfg(feature = "sqlx")]
pub mod sqlx;
#[cfg(feature = "sqlx-0_9")]
pub mod sqlx_0_9;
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
