//! Claims a message inside the consumer's transaction, so that the claim and the work commit atomically.

use std::time::{Duration, SystemTime};

use sha2::{Digest as _, Sha256};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Transaction};

use crate::error::Error;
use crate::routing::on_primary;

/// Parameters: consumer, message id, source, aggregate, sequence number, `start_at_one`, content hash.
pub(crate) const CLAIM: &str = "select postrider.inbox_claim($1, $2, $3, null, $4, $5, $6, $7)";

/// Parameters: consumer, message id, aggregate, sequence number, source.
pub(crate) const SET_BASELINE: &str = "select postrider.inbox_set_baseline($1, $2, $3, $4, $5)";

/// The values and types of a statement's parameters.
pub(crate) type Parameters<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// What to do with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// Do the work in this transaction, commit, then acknowledge.
    Process,
    /// The message was already handled. Acknowledge it.
    Duplicate,
    /// The same id was completed with other content: set it aside and raise an alarm. Nothing was written.
    Mismatch,
    /// The sequence number is not above the aggregate's last handled one. Acknowledge the message.
    Stale,
    /// Earlier sequence numbers are missing. Wait, resynchronise or set the message aside. Nothing was written.
    Early,
}

/// The identity of a message in the inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    pub(crate) id: &'a str,
    pub(crate) source: &'a str,
    content_sha256: Option<[u8; 32]>,
    pub(crate) sequence: Option<(&'a str, i64)>,
}

impl Verdict {
    /// Parses the result of `inbox_claim`.
    pub(crate) fn parse(word: &str) -> Result<Self, Error> {
        match word {
            "process" => Ok(Self::Process),
            "duplicate" => Ok(Self::Duplicate),
            "mismatch" => Ok(Self::Mismatch),
            "stale" => Ok(Self::Stale),
            "early" => Ok(Self::Early),
            other => Err(Error::Unknown(other.to_owned())),
        }
    }
}

impl<'a> Message<'a> {
    /// Identifies a message by an id of 1 to 255 bytes. Use the AMQP `message_id`, or a business key such as
    /// an order number if the same action can arrive under different ids.
    pub const fn new(id: &'a str) -> Self {
        Self { id, source: "", content_sha256: None, sequence: None }
    }

    /// Distinguishes senders whose ids could collide. The default is the empty string.
    #[must_use]
    pub fn source(mut self, source: &'a str) -> Self {
        self.source = source;
        self
    }

    /// Adds a hash of the content, so that an id reused for different content gives [`Verdict::Mismatch`].
    #[must_use]
    pub fn content(mut self, content: &[u8]) -> Self {
        self.content_sha256 = Some(content_sha256(content));
        self
    }

    /// Sets the aggregate (1 to 1000 bytes) and the message's sequence number, which counts from 1 without
    /// gaps.
    #[must_use]
    pub fn sequence(mut self, aggregate: &'a str, seq: i64) -> Self {
        self.sequence = Some((aggregate, seq));
        self
    }

    pub(crate) fn hash(&self) -> Option<&[u8]> {
        self.content_sha256.as_ref().map(<[u8; 32]>::as_slice)
    }
}

/// Returns the content hash that the inbox stores, equal to `sha256(content)` in PostgreSQL.
pub fn content_sha256(content: &[u8]) -> [u8; 32] {
    Sha256::digest(content).into()
}

/// Commits a message's transaction, after which the message may be acknowledged.
///
/// PostgreSQL turns the COMMIT of a failed transaction into a ROLLBACK without an error, and
/// `Transaction::commit` does not notice. A handler that ignored an SQL error would lose its message. This
/// function first sets a savepoint, which fails if the transaction was aborted or has already ended.
///
/// # Errors
///
/// SQLSTATE 25P02 if the transaction was aborted, 25P01 if it has ended, or any error from the commit.
pub async fn commit(transaction: Transaction<'_>) -> Result<(), tokio_postgres::Error> {
    transaction.batch_execute("savepoint postrider_commit").await?;
    transaction.commit().await
}

/// Returns an error text without NULs, and an ASCII fallback for databases whose encoding lacks some of its
/// characters. A failure must be counted even if its text cannot be stored.
pub(crate) fn storable_texts(error: &str) -> [String; 2] {
    let error = error.replace('\0', " ");
    let ascii = error.replace(|c: char| !c.is_ascii(), "?");
    [error, ascii]
}

/// Whether a failure can be recorded although setting the baseline has failed with this SQLSTATE.
pub(crate) fn can_skip_baseline(sqlstate: &str) -> bool {
    // An id or an aggregate that the database cannot represent can never be claimed, so it needs no baseline.
    matches!(sqlstate, "22021" | "22P05")
}

/// A message's failure history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failed {
    /// How many attempts have failed.
    pub attempts: i32,
    /// The time of the first failure, on the database's clock.
    pub first_at: SystemTime,
}

/// The inbox of one consumer. Consumers with different names handle the same message independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inbox {
    consumer: String,
    pub(crate) start_at_one: bool,
}

impl Inbox {
    /// Creates the inbox for a consumer name of 1 to 255 bytes. All processes of the consumer use the same
    /// name.
    pub fn new(consumer: impl Into<String>) -> Self {
        Self { consumer: consumer.into(), start_at_one: false }
    }

    /// Requires each aggregate's sequence to start at 1. By default the first number seen is the baseline,
    /// which suits a consumer that joins late.
    #[must_use]
    pub fn start_at_one(mut self) -> Self {
        self.start_at_one = true;
        self
    }

    /// The consumer's name.
    pub fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Claims a message in one round trip. This must be the transaction's first statement. A concurrent claim
    /// of the same message waits until this transaction ends.
    pub async fn claim(&self, transaction: &Transaction<'_>, message: Message<'_>) -> Result<Verdict, Error> {
        let (aggregate, seq) = message.sequence.unzip();
        let parameters: &Parameters<'_> = &[
            (&self.consumer, Type::TEXT),
            (&message.id, Type::TEXT),
            (&message.source, Type::TEXT),
            (&aggregate, Type::TEXT),
            (&seq, Type::INT8),
            (&self.start_at_one, Type::BOOL),
            (&message.hash(), Type::BYTEA),
        ];
        let verdict = transaction.query_typed_one(&on_primary(CLAIM), parameters).await?;
        Verdict::parse(verdict.try_get(0)?)
    }

    /// Records a failed attempt after its transaction was rolled back. Returns `None` if the message is in
    /// fact completed, for example because only the reply to the commit was lost.
    ///
    /// Call it outside any transaction, with the same `message` as for the claim. If that has a sequence number and is
    /// the first of its aggregate, later messages then wait for it instead of making it stale.
    pub async fn record_failure(
        &self,
        client: &Client,
        message: Message<'_>,
        error: &str,
    ) -> Result<Option<Failed>, Error> {
        self.set_baseline(client, message).await?;
        let [error, ascii] = storable_texts(error);
        match self.record(client, message, &error).await {
            Err(Error::Argument(_)) if error != ascii => self.record(client, message, &ascii).await,
            recorded => recorded,
        }
    }

    /// Returns the aggregate and the number for which a failure must set the baseline.
    pub(crate) fn baseline<'a>(&self, message: Message<'a>) -> Option<(&'a str, i64)> {
        message.sequence.filter(|_| !self.start_at_one)
    }

    /// Restores the baseline of a new aggregate, which was rolled back with the message's claim.
    async fn set_baseline(&self, client: &Client, message: Message<'_>) -> Result<(), Error> {
        let Some((aggregate, seq)) = self.baseline(message) else { return Ok(()) };
        let parameters: &Parameters<'_> = &[
            (&self.consumer, Type::TEXT),
            (&message.id, Type::TEXT),
            (&aggregate, Type::TEXT),
            (&seq, Type::INT8),
            (&message.source, Type::TEXT),
        ];
        match client.query_typed_one(&on_primary(SET_BASELINE), parameters).await {
            Err(error) if !error.code().is_some_and(|code| can_skip_baseline(code.code())) => {
                Err(error.into())
            }
            _ => Ok(()),
        }
    }

    async fn record(
        &self,
        client: &Client,
        message: Message<'_>,
        error: &str,
    ) -> Result<Option<Failed>, Error> {
        let call = "select attempts, first_failed_at from postrider.inbox_record_failure($1, $2, $3, $4)";
        let parameters: &Parameters<'_> = &[
            (&self.consumer, Type::TEXT),
            (&message.id, Type::TEXT),
            (&error, Type::TEXT),
            (&message.source, Type::TEXT),
        ];
        let failed = client.query_typed_one(&on_primary(call), parameters).await?;
        Ok(match failed.try_get(0)? {
            Some(attempts) => Some(Failed { attempts, first_at: failed.try_get(1)? }),
            None => None,
        })
    }

    /// Skips missing sequence numbers, making `seq` the aggregate's next one. The sequence never moves backwards.
    pub async fn resynchronise(
        &self,
        client: &Client,
        source: &str,
        aggregate: &str,
        seq: i64,
    ) -> Result<(), Error> {
        let call = "select postrider.inbox_resynchronise($1, $2, $3, $4)";
        let parameters: &Parameters<'_> = &[
            (&self.consumer, Type::TEXT),
            (&aggregate, Type::TEXT),
            (&seq, Type::INT8),
            (&source, Type::TEXT),
        ];
        client.query_typed_one(&on_primary(call), parameters).await?;
        Ok(())
    }

    /// Deletes up to `batch` of this consumer's completed rows older than `older_than` and returns their
    /// number. Call it until it returns 0. A pause in the consumer's activity adds at most one hour to a
    /// row's age.
    ///
    /// # Errors
    ///
    /// [`Error::InsideWindow`] if `older_than` is shorter than the duplicate window: 22 days, unless set in
    /// `postrider.inbox_window`.
    pub async fn prune(&self, client: &Client, older_than: Duration, batch: i32) -> Result<i64, Error> {
        let call = "select postrider.inbox_prune(make_interval(secs => $1), $2, $3)";
        let parameters: &Parameters<'_> =
            &[(&older_than.as_secs_f64(), Type::FLOAT8), (&batch, Type::INT4), (&self.consumer, Type::TEXT)];
        let pruned = client.query_typed_one(&on_primary(call), parameters).await?;
        Ok(pruned.try_get(0)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn claimed(inbox: Inbox, mut client: Client) -> Result<(), Error> {
        let id = String::from("E-42");
        let transaction = client.transaction().await?;
        inbox.claim(&transaction, Message::new(&id).sequence(&id, 1)).await?;
        transaction.rollback().await?;
        inbox.record_failure(&client, Message::new(&id), "no paper").await?;
        Ok(())
    }

    #[test]
    fn a_claim_can_be_awaited_in_a_task_of_its_own() {
        fn takes<F: Future + Send>(_: fn(Inbox, Client) -> F) {}
        takes(claimed);
    }

    #[test]
    fn the_hash_is_sha256() {
        let hash =
            content_sha256(b"abc").iter().fold(String::new(), |text, byte| format!("{text}{byte:02x}"));
        assert_eq!(hash, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
