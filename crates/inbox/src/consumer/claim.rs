//! The consumer's claims. With `retry_for`, they also ask whether the aggregate has deferred messages.

use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

use super::Shared;
use super::event::Event;
use super::job::Taken;
use crate::error::Error;
use crate::inbox::{CLAIM, Inbox, Parameters, Verdict, content_sha256};

/// The parameters are those of [`CLAIM`], followed by the number of a deferred message.
const CLAIM_IN_ORDER: &str = "select postrider.inbox_claim_in_order($1, $2, $3, null, $4, $5, $6, $7, $8)";

/// The identity under which a message is claimed.
#[derive(Debug, Default)]
pub(super) struct Claim<'a> {
    pub(super) id: &'a str,
    pub(super) source: &'a str,
    pub(super) body: &'a [u8],
    pub(super) aggregate: Option<String>,
    pub(super) seq: Option<i64>,
    /// Whether the message must stay behind the deferred messages of its aggregate.
    pub(super) in_order: bool,
    /// The number under which the message is stored, if this is the retry of a deferred message.
    pub(super) taken: Option<i64>,
}

/// The answer to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claimed {
    Verdict(Verdict),
    /// The aggregate has deferred messages, so this one must be stored behind them.
    Defer,
}

impl Claimed {
    pub(super) fn parse(word: &str) -> Result<Self, Error> {
        if word == "defer" { Ok(Self::Defer) } else { Verdict::parse(word).map(Self::Verdict) }
    }
}

impl<C, H> Shared<C, H> {
    /// Returns the claim for a message that the broker has delivered.
    pub(super) fn claim_for<'a>(&self, event: &'a Event) -> Claim<'a> {
        let (in_order, aggregate) = (self.policy.defers(), event.aggregate());
        let seq = event.aggregate_seq.filter(|_| self.settings.check_sequence && aggregate.is_some());
        let aggregate = match seq {
            Some(_) => aggregate,
            // Two aggregates that get the same name here only wait for each other.
            None => aggregate.filter(|_| in_order).map(|name| name.replace('\0', "\u{FFFD}")),
        };
        Claim { id: &event.message_id, source: "", body: &event.body, aggregate, seq, in_order, taken: None }
    }
}

impl<'a> Claim<'a> {
    /// Returns the claim for a retry, which uses the names under which the message was stored.
    pub(super) fn for_retry(taken: &'a Taken, body: &'a [u8]) -> Self {
        let Taken { message_id: id, source, aggregate, seq, number, .. } = taken;
        Self {
            id,
            source,
            body,
            aggregate: aggregate.clone(),
            seq: *seq,
            in_order: true,
            taken: Some(*number),
        }
    }

    /// Makes the claim in one round trip.
    pub(super) async fn make(&self, inbox: &Inbox, transaction: &Transaction<'_>) -> Result<Claimed, Error> {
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
        ];
        let (call, parameters) =
            if self.in_order { (CLAIM_IN_ORDER, parameters) } else { (CLAIM, &parameters[..7]) };
        Claimed::parse(transaction.query_typed_one(call, parameters).await?.try_get(0)?)
    }
}

/// Prepares the claims of a batch. Each is made only when it is fetched from the cursor `postrider_claims`.
pub(super) async fn declare_claims(
    inbox: &Inbox,
    transaction: &Transaction<'_>,
    claims: &[Claim<'_>],
) -> Result<(), Error> {
    let function = if claims.iter().any(|it| it.in_order) { "inbox_claim_in_order" } else { "inbox_claim" };
    let call = format!(
        "declare postrider_claims no scroll cursor for
        select postrider.{function}($1, id, source, null, aggregate, seq, $2, hash)
        from unnest($3, $4, $5, $6, $7) as message (id, source, aggregate, seq, hash)"
    );
    let (ids, sources): (Vec<_>, Vec<_>) = claims.iter().map(|it| (it.id, it.source)).unzip();
    let (aggregates, seqs): (Vec<_>, Vec<_>) =
        claims.iter().map(|it| (it.aggregate.as_deref(), it.seq)).unzip();
    let hashes: Vec<_> = claims.iter().map(|it| content_sha256(it.body).to_vec()).collect();
    let parameters: &Parameters<'_> = &[
        (&inbox.consumer(), Type::TEXT),
        (&inbox.start_at_one, Type::BOOL),
        (&ids, Type::TEXT_ARRAY),
        (&sources, Type::TEXT_ARRAY),
        (&aggregates, Type::TEXT_ARRAY),
        (&seqs, Type::INT8_ARRAY),
        (&hashes, Type::BYTEA_ARRAY),
    ];
    transaction.query_typed(&call, parameters).await?;
    Ok(())
}
