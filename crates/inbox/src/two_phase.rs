//! Two-phase handling, for effects outside the database that cannot be rolled back.
//!
//! A worker leases a message and receives a unique fencing token. Only the latest token can complete the
//! message.

use std::time::Duration;

use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};

use crate::error::Error;
use crate::inbox::{Inbox, Message, Parameters, storable_texts};
use crate::routing::on_primary;

/// What to do with a message whose effect lies outside the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begun {
    /// Do the work, then [`TwoPhase::complete`]; or [`TwoPhase::fail`] if it had no effect.
    Process(Fence),
    /// The message was already handled. Acknowledge it.
    Duplicate,
    /// The same id came with other content: set it aside and raise an alarm. Nothing was written.
    Mismatch,
    /// Another worker holds the lease. Try again later.
    InProgress,
    /// A lease expired without a result. Find out whether the effect happened, using the other system's
    /// idempotency key or by asking an operator, then complete or fail the message.
    Reconcile(Fence),
}

/// A fencing token for reporting a message's outcome. It becomes invalid when another worker takes over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    id: String,
    source: String,
    number: i64,
}

impl Fence {
    /// The token's number, which increases with every lease. Pass it to systems that support fencing.
    pub fn number(&self) -> i64 {
        self.number
    }
}

/// The inbox of one consumer, for effects outside the database. Each call is a transaction of its own.
///
#[cfg_attr(feature = "all-tests", doc = "```")]
#[cfg_attr(not(feature = "all-tests"), doc = "```no_run")]
/// # use postrider_inbox::{Begun, Inbox, Message, TwoPhase};
/// # use std::cell::Cell;
/// # thread_local!(static SENT: Cell<u32> = Cell::new(0));
/// # async fn send_mail(key: &str) -> anyhow::Result<String> {
/// #     SENT.with(|sent| sent.set(sent.get() + 1));
/// #     Ok(key.to_owned())
/// # }
/// # async fn was_sent(key: &str) -> anyhow::Result<Option<String>> {
/// #     Ok(SENT.with(|sent| sent.get() > 0).then(|| key.to_owned()))
/// # }
/// # async fn consume(client: &tokio_postgres::Client) -> anyhow::Result<()> {
/// let inbox = TwoPhase::new(Inbox::new("mailer"), std::time::Duration::from_secs(60));
/// match inbox.begin(client, Message::new("E-42")).await? {
///     Begun::Process(fence) => {
///         let receipt = send_mail("E-42").await?;
///         inbox.complete(client, &fence, Some(&receipt)).await?;
///     }
///     Begun::Reconcile(fence) => match was_sent("E-42").await? {
///         Some(receipt) => inbox.complete(client, &fence, Some(&receipt)).await?,
///         None => drop(inbox.fail(client, &fence, "the worker was lost before it sent").await?),
///     },
///     Begun::Duplicate => {}
///     Begun::InProgress => { /* wait, then ask again */ }
///     Begun::Mismatch => { /* dead-letter it */ }
/// }
/// # Ok(())
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// #     let scope = testenv::Scope::shared("doc two phases").await?;
/// #     let client = scope.connect().await?;
/// #     client.batch_execute(postrider_inbox::INBOX_SQL).await?;
/// #     for _ in 0..2 {
/// #         consume(&client).await?;
/// #         assert_eq!(SENT.with(Cell::get), 1);
/// #     }
/// #     Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TwoPhase {
    inbox: Inbox,
    lease: Duration,
    owner: Option<String>,
}

impl TwoPhase {
    /// Leases each message for `lease`. After that, the next worker gets [`Begun::Reconcile`].
    pub fn new(inbox: Inbox, lease: Duration) -> Self {
        Self { inbox, lease, owner: None }
    }

    /// Sets the worker name shown to operators. The default is the `application_name` and the backend's
    /// process id.
    #[must_use]
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// Tries to lease the message. Sequence numbers are not checked.
    pub async fn begin(&self, client: &Client, message: Message<'_>) -> Result<Begun, Error> {
        let Message { id, source, .. } = message;
        let call = "select verdict, fence
             from postrider.inbox_begin($1, $2, $3, null, make_interval(secs => $4), $5, $6)";
        let parameters: &Parameters<'_> = &[
            (&self.inbox.consumer(), Type::TEXT),
            (&id, Type::TEXT),
            (&source, Type::TEXT),
            (&self.lease.as_secs_f64(), Type::FLOAT8),
            (&self.owner, Type::TEXT),
            (&message.hash(), Type::BYTEA),
        ];
        let begun = client.query_typed_one(&on_primary(call), parameters).await?;
        let fence = || -> Result<Fence, Error> {
            Ok(Fence { id: id.to_owned(), source: source.to_owned(), number: begun.try_get(1)? })
        };
        match begun.try_get(0)? {
            "process" => Ok(Begun::Process(fence()?)),
            "duplicate" => Ok(Begun::Duplicate),
            "mismatch" => Ok(Begun::Mismatch),
            "in_progress" => Ok(Begun::InProgress),
            "reconcile" => Ok(Begun::Reconcile(fence()?)),
            other => Err(Error::Unknown(other.to_owned())),
        }
    }

    /// Records that the effect happened. The call is idempotent, so it can be repeated after a lost connection.
    ///
    /// # Errors
    /// [`Error::StaleFence`] if another worker has taken the message over.
    pub async fn complete(&self, client: &Client, fence: &Fence, outcome: Option<&str>) -> Result<(), Error> {
        let call = "select postrider.inbox_complete($1, $2, $3, $4, $5)";
        self.call_fenced(client, call, fence, (&outcome, Type::TEXT)).await.map(drop)
    }

    /// Records that the attempt had no effect and releases the lease. Returns the number of attempts so far.
    ///
    /// # Errors
    /// [`Error::StaleFence`] if another worker has taken the message over.
    pub async fn fail(&self, client: &Client, fence: &Fence, error: &str) -> Result<i32, Error> {
        let call = "select postrider.inbox_fail($1, $2, $3, $4, $5)";
        let [error, ascii] = storable_texts(error);
        let row = match self.call_fenced(client, call, fence, (&error, Type::TEXT)).await {
            Err(Error::Argument(_)) if error != ascii => {
                self.call_fenced(client, call, fence, (&ascii, Type::TEXT)).await?
            }
            result => result?,
        };
        Ok(row.try_get(0)?)
    }

    /// Renews the lease.
    ///
    /// # Errors
    /// [`Error::StaleFence`] if another worker has taken the message over: stop.
    pub async fn extend(&self, client: &Client, fence: &Fence) -> Result<(), Error> {
        let call = "select postrider.inbox_extend($1, $2, $3, make_interval(secs => $4), $5)";
        self.call_fenced(client, call, fence, (&self.lease.as_secs_f64(), Type::FLOAT8)).await.map(drop)
    }

    /// Calls an SQL function whose parameters are the consumer, message id, fence, `argument` and source.
    async fn call_fenced(
        &self,
        client: &Client,
        call: &str,
        fence: &Fence,
        argument: (&(dyn ToSql + Sync), Type),
    ) -> Result<Row, Error> {
        let parameters: &Parameters<'_> = &[
            (&self.inbox.consumer(), Type::TEXT),
            (&fence.id, Type::TEXT),
            (&fence.number, Type::INT8),
            argument,
            (&fence.source, Type::TEXT),
        ];
        Ok(client.query_typed_one(&on_primary(call), parameters).await?)
    }
}
