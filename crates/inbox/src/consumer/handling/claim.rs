//! The consumer's claims, which also ask whether the aggregate has deferred messages.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio_postgres::types::Type;

use super::job::Taken;
use crate::consumer::Settings;
use crate::consumer::deadlines::connections::Connections;
use crate::consumer::deadlines::loan::{Loan, NO_TRANSACTION_TIMEOUT, milliseconds};
use crate::consumer::deadlines::transaction::Transaction;
use crate::consumer::errors::BoxError;
use crate::consumer::event::Event;
use crate::consumer::outcome::Outcome;
use crate::consumer::telemetry::status::Health;
use crate::error::Error;
use crate::inbox::{Inbox, Parameters, Verdict, content_sha256};

const UNEXPECTED_ANSWER: &str = "the inbox has given an unexpected answer to a claim";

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

    /// Returns the message's outcome if the transaction commits, or `None` if the claim was refused.
    pub(crate) fn outcome(self) -> Option<Outcome> {
        match self {
            Self::Verdict(Verdict::Process) => Some(Outcome::Process),
            Self::Verdict(Verdict::Duplicate) => Some(Outcome::Duplicate),
            Self::Verdict(Verdict::Stale) => Some(Outcome::Stale),
            Self::Verdict(Verdict::Early | Verdict::Mismatch) | Self::Defer => None,
        }
    }
}

/// What the first claim of a transaction waits for.
#[derive(Clone, Copy)]
struct Waits {
    /// The limit on each wait for a lock.
    lock: Duration,
    /// Whether retries and deliveries of the queue exclude each other.
    for_retries: bool,
    /// Whether it waits for the consumer's other transactions that have this set.
    for_turn: bool,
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
        let (transaction, _) =
            self.open(loan, &claim, Waits { lock: lock_wait, for_retries: false, for_turn: false }).await?;
        transaction.roll_back().await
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
        let waits =
            Waits { lock: self.claim_wait(), for_retries: self.settings.is_serial(), for_turn: take_turn };
        self.open(loan, claim, waits).await.inspect(|_| self.health.note_claim(claim.taken.is_some()))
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

    /// Claims the messages that follow the first of a batch, in one statement. The outcomes end before the first message
    /// that needs a transaction of its own. The caller must handle all that are claimed, or roll back.
    pub(crate) async fn claim_others(
        &self,
        transaction: &mut Transaction<'_>,
        events: &[&Event],
    ) -> Result<Vec<Outcome>, BoxError> {
        let messages =
            events.iter().map(|event| self.for_delivery(event).to_json()).collect::<Value>().to_string();
        let parameters: &Parameters<'_> = &[
            (&self.settings.queue, Type::TEXT),
            (&self.settings.is_serial(), Type::BOOL),
            (&self.inbox.consumer(), Type::TEXT),
            (&self.inbox.start_at_one, Type::BOOL),
            (&messages, Type::TEXT),
        ];
        let call = "select postrider.inbox_claim_batch($1, $2, $3, '', $4, $5) as verdicts";
        let row = transaction.query_one(call, parameters).await?;
        let verdicts = row.try_get::<&str>("verdicts")?.split_whitespace();
        verdicts.map(|word| Ok(Claimed::parse(word)?.outcome().ok_or(UNEXPECTED_ANSWER)?)).collect()
    }

    async fn open<'a>(
        &self,
        loan: &'a mut Loan<'_>,
        claim: &Claim<'_>,
        waits: Waits,
    ) -> Result<(Transaction<'a>, Claimed), BoxError> {
        let mut transaction = loan.begin_guarded().await?;
        match self.claim_first(&mut transaction, claim, waits).await {
            Ok(claimed) => Ok((transaction, claimed)),
            Err(error) => Err(transaction.fail(error).await),
        }
    }

    /// Sets the transaction's timeouts, declares its guard, claims a message and fetches the ticket, in one statement.
    async fn claim_first(
        &self,
        transaction: &mut Transaction<'_>,
        claim: &Claim<'_>,
        waits: Waits,
    ) -> Result<Claimed, BoxError> {
        let parameters: &Parameters<'_> = &[
            (&self.settings.queue, Type::TEXT),
            (&waits.for_retries, Type::BOOL),
            (&self.inbox.consumer(), Type::TEXT),
            (&claim.source, Type::TEXT),
            (&self.inbox.start_at_one, Type::BOOL),
            (&claim.id, Type::TEXT),
            (&claim.hash(), Type::TEXT),
            (&claim.aggregate, Type::TEXT),
            (&claim.seq, Type::INT8),
            (&claim.taken, Type::INT8),
            (&waits.for_turn, Type::BOOL),
            (&milliseconds(waits.lock), Type::INT4),
            (&milliseconds(self.connections.server_limit()), Type::INT4),
        ];
        let call = format!(
            "select {NO_TRANSACTION_TIMEOUT}, \
            postrider.inbox_claim_guarded($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $13) as answer"
        );
        let row = transaction.query_one(&call, parameters).await?;
        let (verdict, ticket) = row.try_get::<&str>("answer")?.split_once('@').ok_or(UNEXPECTED_ANSWER)?;
        transaction.keep_ticket(ticket);
        Ok(Claimed::parse(verdict)?)
    }
}

impl<'a> Claim<'a> {
    /// Returns the claim for a retry, which uses the names under which the message was stored.
    pub(crate) fn for_retry(taken: &'a Taken, body: &'a [u8]) -> Self {
        let Taken { message_id: id, source, aggregate, seq, number, .. } = taken;
        Self { id, source, body, aggregate: aggregate.clone(), seq: *seq, taken: Some(*number) }
    }

    /// Returns the hash of the body in hexadecimal.
    fn hash(&self) -> String {
        content_sha256(self.body).iter().fold(String::with_capacity(64), |mut text, byte| {
            write!(text, "{byte:02x}").expect("a string accepts any text");
            text
        })
    }

    /// Returns the form that `inbox_claim_batch` takes.
    fn to_json(&self) -> Value {
        json!({"id": self.id, "hash": self.hash(), "aggregate": self.aggregate, "seq": self.seq})
    }
}
