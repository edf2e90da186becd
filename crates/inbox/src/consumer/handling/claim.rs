//! The consumer's claims, which also ask whether the aggregate has deferred messages.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::Type;

use super::job::Taken;
use crate::consumer::Settings;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::deadlines::loan::Loan;
use crate::consumer::deadlines::ticket::TICKET;
use crate::consumer::deadlines::transaction::Transaction;
use crate::consumer::errors::BoxError;
use crate::consumer::event::Event;
use crate::consumer::telemetry::status::Health;
use crate::error::Error;
use crate::inbox::{Inbox, Parameters, Verdict, content_sha256};

/// The parameters are those of `inbox_claim`, the number of a deferred message, the queue, and whether a retry must not
/// run beside any delivery of that queue.
const CLAIM: &str = "select postrider.inbox_claim_from($9, $10, $1, $2, $3, null, $4, $5, $6, $7, $8)";

/// Refuses an inbox before version 12, which added this function. The server resolves the name when it parses a
/// statement, so nothing runs on such an inbox.
pub(super) const SUPPORTED_INBOX: &str = "where 'postrider.inbox_rename_queue'::regproc is not null";

/// Adds one character to a setting for each claim. A rollback to a savepoint undoes that together with the claim.
const COUNT_CLAIM: &str =
    "set_config('postrider.claims', concat(current_setting('postrider.claims', true), '.'), true) <> ''";

/// The identity under which a message is claimed.
#[derive(Debug, Default)]
pub(crate) struct Claim<'a> {
    pub(crate) id: &'a str,
    pub(crate) source: &'a str,
    pub(crate) body: &'a [u8],
    pub(crate) aggregate: Option<String>,
    pub(crate) seq: Option<i64>,
    /// The number under which the message is stored, if this is the retry of a deferred message.
    pub(crate) taken: Option<i64>,
}

/// The answer to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claimed {
    Verdict(Verdict),
    /// The aggregate has deferred messages, so this one must be stored behind them.
    Defer,
}

impl Claimed {
    pub(crate) fn parse(word: &str) -> Result<Self, Error> {
        if word == "defer" { Ok(Self::Defer) } else { Verdict::parse(word).map(Self::Verdict) }
    }
}

/// Claims messages in a consumer's inbox.
pub(crate) struct Claims {
    settings: Arc<Settings>,
    inbox: Inbox,
    connections: Arc<Connections>,
    health: Health,
}

impl Claims {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        inbox: &Inbox,
        connections: &Arc<Connections>,
        health: &Health,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            health: health.clone(),
        }
    }

    /// Checks that claims work, by claiming a dummy id and rolling back. The id is random, so that a process frozen
    /// during the check blocks no other.
    pub(crate) async fn check_database(&self) -> Result<(), BoxError> {
        self.try_claim(&mut self.connections.borrow().await?, self.claim_wait()).await
    }

    /// Like [`Self::check_database`], with a given connection and limit.
    pub(crate) async fn try_claim(&self, loan: &mut Loan<'_>, lock_wait: Duration) -> Result<(), BoxError> {
        let id = format!("postrider-inbox: no message {:016x}", fastrand::u64(..));
        let claim = Claim { id: &id, ..Claim::default() };
        let mut transaction = loan.begin_guarded(lock_wait).await?;
        match claim.make(&self.inbox, &self.settings.queue, false, &mut transaction).await {
            Ok(_) => transaction.roll_back().await,
            Err(error) => Err(transaction.fail(error).await),
        }
    }

    /// How long a claim may wait for a concurrent copy of its message.
    pub(crate) fn claim_wait(&self) -> Duration {
        self.connections.claim_wait().min(self.settings.handle_limit)
    }

    /// Begins a transaction and claims a message in it. A successful claim clears an outage from the status.
    ///
    /// With `take_turn`, it first waits for the consumer's other transactions that were begun so, in any process.
    pub(crate) async fn begin<'a>(
        &self,
        loan: &'a mut Loan<'_>,
        claim: &Claim<'_>,
        take_turn: bool,
    ) -> Result<(Transaction<'a>, Claimed), BoxError> {
        let mut transaction = loan.begin_guarded(self.claim_wait()).await?;
        if take_turn {
            let call = "select pg_advisory_xact_lock(1886352245, hashtext(encode($1, 'hex')))::text";
            if let Err(error) =
                transaction.query(call, &[(&self.inbox.consumer().as_bytes(), Type::BYTEA)]).await
            {
                return Err(transaction.fail(error).await);
            }
        }
        match claim.make(&self.inbox, &self.settings.queue, self.settings.is_serial(), &mut transaction).await
        {
            Ok(claimed) => {
                self.health.note_claim(claim.taken.is_some());
                Ok((transaction, claimed))
            }
            Err(error) => Err(transaction.fail(error).await),
        }
    }

    /// Returns the claim for a message that the broker has delivered.
    pub(crate) fn for_delivery<'a>(&self, event: &'a Event) -> Claim<'a> {
        let aggregate = event.aggregate();
        let seq = event.aggregate_seq.filter(|_| self.settings.check_sequence && aggregate.is_some());
        let aggregate = match seq {
            Some(_) => aggregate,
            // Two aggregates that get the same name here only wait for each other.
            None => aggregate.map(|name| name.replace('\0', "\u{FFFD}")),
        };
        Claim { id: &event.message_id, source: "", body: &event.body, aggregate, seq, taken: None }
    }

    /// Prepares the claims of a batch. Each is made only when it is fetched from the cursor `postrider_claims`.
    pub(crate) async fn declare(
        &self,
        transaction: &mut Transaction<'_>,
        claims: &[Claim<'_>],
    ) -> Result<(), BoxError> {
        let call = format!(
            "declare postrider_claims no scroll cursor for
            select postrider.inbox_claim_from($8, $9, $1, id, source, null, aggregate, seq, $2, hash)
            from unnest($3, $4, $5, $6, $7) as message (id, source, aggregate, seq, hash)
            where {COUNT_CLAIM}"
        );
        let (ids, sources): (Vec<_>, Vec<_>) = claims.iter().map(|it| (it.id, it.source)).unzip();
        let (aggregates, seqs): (Vec<_>, Vec<_>) =
            claims.iter().map(|it| (it.aggregate.as_deref(), it.seq)).unzip();
        let hashes: Vec<_> = claims.iter().map(|it| content_sha256(it.body).to_vec()).collect();
        let parameters: &Parameters<'_> = &[
            (&self.inbox.consumer(), Type::TEXT),
            (&self.inbox.start_at_one, Type::BOOL),
            (&ids, Type::TEXT_ARRAY),
            (&sources, Type::TEXT_ARRAY),
            (&aggregates, Type::TEXT_ARRAY),
            (&seqs, Type::INT8_ARRAY),
            (&hashes, Type::BYTEA_ARRAY),
            (&self.settings.queue, Type::TEXT),
            (&self.settings.is_serial(), Type::BOOL),
        ];
        transaction.query(&call, parameters).await?;
        Ok(())
    }
}

impl<'a> Claim<'a> {
    /// Returns the claim for a retry, which uses the names under which the message was stored.
    pub(crate) fn for_retry(taken: &'a Taken, body: &'a [u8]) -> Self {
        let Taken { message_id: id, source, aggregate, seq, number, .. } = taken;
        Self { id, source, body, aggregate: aggregate.clone(), seq: *seq, taken: Some(*number) }
    }

    /// Makes the claim in one round trip, and then lifts the limit on its wait.
    async fn make(
        &self,
        inbox: &Inbox,
        queue: &str,
        serial: bool,
        transaction: &mut Transaction<'_>,
    ) -> Result<Claimed, BoxError> {
        let hash = content_sha256(self.body);
        let parameters: &Parameters<'_> = &[
            (&inbox.consumer(), Type::TEXT),
            (&self.id, Type::TEXT),
            (&self.source, Type::TEXT),
            (&self.aggregate, Type::TEXT),
            (&self.seq, Type::INT8),
            (&inbox.start_at_one, Type::BOOL),
            (&hash.as_slice(), Type::BYTEA),
            (&self.taken, Type::INT8),
            (&queue, Type::TEXT),
            (&serial, Type::BOOL),
        ];
        let call =
            format!("{CLAIM} as verdict, {TICKET}, set_config('lock_timeout', '0', true) {SUPPORTED_INBOX}");
        let row = transaction.query_one(&call, parameters).await?;
        transaction.keep_ticket(&row)?;
        Ok(Claimed::parse(row.try_get("verdict")?)?)
    }
}

/// Makes the next claim that [`Claims::declare`] prepared. Like the guard, its cursor exists only in the
/// consumer's transaction, so the claim fails if a handler has ended that.
pub(crate) async fn claim_next(transaction: &mut Transaction<'_>) -> Result<Claimed, BoxError> {
    Ok(Claimed::parse(&transaction.execute("fetch postrider_claims").await?.unwrap_or_default())?)
}

/// Fails if one of the `fetched` claims has been undone. That happens when a handler rolls back to a savepoint that an
/// earlier handler has left, as sqlx does if the commit of a nested transaction is cancelled.
///
/// The check passes if a handler has ended the whole transaction, because the guard reports that.
pub(crate) async fn check_claims(transaction: &mut Transaction<'_>, fetched: usize) -> Result<(), BoxError> {
    if fetched == 0 {
        return Ok(());
    }
    let check = format!(
        "select count(current_setting('postrider: a handler has rolled back the claim of a message'))::text
        from pg_cursors where name = 'postrider_claims' and length(current_setting('postrider.claims', true)) <> {fetched}"
    );
    transaction.execute(&check).await.map(drop)
}
