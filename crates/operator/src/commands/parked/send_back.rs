//! Sends a parked message back, after checking that the consumer's inbox can accept it.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::bail;
use postrider_config::Config;
use postrider_postgres::{Admin, Error, preflight};
use postrider_rabbitmq::{ParkedMessage, ParkingError, ParkingQueue, SendBackTo};
use postrider_relay::Quotes;
use postrider_terminal::table::{count, escape, escape_or_dash};
use postrider_terminal::{JsonArray, notice, print, suggest};
use serde::Serialize;

use crate::exit::exit_code;
use crate::inboxes::rows::inbox_rows;
use crate::inboxes::rows::{InboxFilter, InboxRow, inbox_retry};
use crate::inboxes::{NO_INBOX, connect_to_change};

/// Sends one message back, or returns the reason why it stays parked.
///
/// An error means that a server is unavailable, so the caller should not try further messages.
pub(super) async fn send(
    queue: &mut ParkingQueue,
    inbox: &InboxCheck,
    destination: &Destination<'_>,
    message: &ParkedMessage,
) -> anyhow::Result<Outcome> {
    let Some(target) = destination.resolve(message) else {
        let why = "its headers do not name its original queue: give --to-queue".to_owned();
        return Ok(Outcome::Parked { why });
    };
    if let Some(alteration) = message.alteration() {
        let why = format!(
            "it cannot be republished unchanged ({alteration}): send it with another client, or discard it"
        );
        return Ok(Outcome::Parked { why });
    }
    if let Some(why) = inbox.rejection(message).await? {
        return Ok(Outcome::Parked { why });
    }
    match queue.send_back(message, &target).await {
        Ok(()) => Ok(Outcome::Sent { to: target.to_string() }),
        Err(refused @ ParkingError::Refused { .. }) => {
            Ok(Outcome::Parked { why: format!("failed to {refused}") })
        }
        Err(error @ (ParkingError::Outage(_) | ParkingError::Queue { .. })) => Err(error.into()),
    }
}

/// The destination options of `parked retry`.
pub(super) struct Destination<'a> {
    pub(super) to_queue: Option<&'a str>,
    pub(super) by_exchange: bool,
}

impl Destination<'_> {
    fn resolve(&self, message: &ParkedMessage) -> Option<SendBackTo> {
        match self.to_queue {
            Some(queue) => Some(SendBackTo::Queue(queue.to_owned())),
            None if self.by_exchange => message.exchange(),
            None => message.queue(),
        }
    }
}

/// Looks messages up in the consumer's inbox, if one is configured.
pub(super) struct InboxCheck {
    admin: Option<Admin>,
    consumer: Option<String>,
    /// The inbox has no rows for `consumer`, so the name is either new or mistyped.
    unknown_consumer: bool,
}

impl InboxCheck {
    /// Without a `consumer`, the rows of all consumers in the configured database are checked.
    pub(super) async fn open(config: &Config, consumer: Option<&str>) -> anyhow::Result<Self> {
        let consumer = consumer.map(str::to_owned);
        if config.postgres.url.is_none() && consumer.is_none() {
            notice("postgres.url is not set, so the messages are not checked against an inbox");
            return Ok(Self { admin: None, consumer, unknown_consumer: false });
        }
        let admin = Box::pin(connect_to_change(config, consumer.as_deref())).await?;
        if preflight::has_inbox(&admin).await? {
            let unknown_consumer = match &consumer {
                Some(name) => inbox_rows(&admin, &all_states(Some(name), None), 1).await?.is_empty(),
                None => false,
            };
            return Ok(Self { admin: Some(admin), consumer, unknown_consumer });
        }
        if consumer.is_some() {
            bail!(NO_INBOX);
        }
        notice("the database has no inbox, so the messages are sent without checking it");
        Ok(Self { admin: None, consumer, unknown_consumer: false })
    }

    /// Returns the reason why the inbox would reject the message, if any. Also resets the named consumer's
    /// attempts.
    async fn rejection(&self, message: &ParkedMessage) -> anyhow::Result<Option<String>> {
        let id = message.message_id().unwrap_or_default();
        // Only an inbox requires an id. The parking header shows that the consumer uses one.
        if id.is_empty() && (self.admin.is_some() || message.is_marked()) {
            let why = "it has no id, so the inbox would refuse it: discard it, or publish it with an id";
            return Ok(Some(why.to_owned()));
        }
        let Some(admin) = &self.admin else { return Ok(None) };
        match self.query(admin, message, id).await {
            // The error is specific to this id, so the remaining messages can still be checked.
            Err(error) if error.is_about_a_value() => Ok(Some(format!(
                "failed to {error}: this database cannot store its id, so the inbox would refuse it: \
                 discard it, or publish it with another id"
            ))),
            result => Ok(result?),
        }
    }

    async fn query(&self, admin: &Admin, message: &ParkedMessage, id: &str) -> Result<Option<String>, Error> {
        // Filtering by a mistyped consumer name would hide the message's rows and bypass the check.
        let consumer = self.consumer.as_deref().filter(|_| !self.unknown_consumer);
        let rows = inbox_rows(admin, &all_states(consumer, Some(id)), 100).await?;
        if let Some(unknown_consumer) = self.consumer.as_deref().filter(|_| self.unknown_consumer) {
            return Ok(mistyped(unknown_consumer, &rows));
        }
        for row in rows {
            let name = escape(&row.consumer);
            let retry = suggest::inbox_retry(&row.consumer, &row.message_id, &row.source);
            let why = match row.status.as_str() {
                "failed" if self.consumer.is_some() => {
                    inbox_retry(admin, &row.consumer, &row.source, id).await?;
                    continue;
                }
                "failed" => format!(
                    "consumer {name} has failed on it {}, and those attempts would still count: \
                     first run `{retry}`, or add --consumer={}",
                    count(row.attempts.try_into().unwrap_or_default(), "time"),
                    Quotes::IfNeeded.around(&row.consumer)
                ),
                "reconcile" => format!(
                    "the lease of consumer {name} expired: check whether its external effect happened, and \
                     if not, run `{retry}`"
                ),
                "processing" => format!("consumer {name} is processing it"),
                "completed" if message.reason().as_deref() == Some("mismatch") => format!(
                    "consumer {name} has completed this id with other content and would refuse it as a mismatch: \
                     discard it, or publish it with a new id"
                ),
                // The consumer will process it or recognise it as a duplicate.
                _ => continue,
            };
            return Ok(Some(why));
        }
        Ok(None)
    }
}

/// Builds a filter that also matches completed rows.
fn all_states(consumer: Option<&str>, message_id: Option<&str>) -> InboxFilter {
    InboxFilter {
        consumer: consumer.map(str::to_owned),
        message_id: message_id.map(str::to_owned),
        completed: true,
    }
}

/// Explains that the consumer name is probably mistyped, if other consumers have rows for the message.
fn mistyped(unknown_consumer: &str, rows: &[InboxRow]) -> Option<String> {
    let others: BTreeSet<_> = rows.iter().map(|row| escape(&row.consumer)).collect();
    let others = others.into_iter().collect::<Vec<_>>().join(", ");
    (!others.is_empty()).then(|| {
        format!(
            "the inbox has no rows for consumer {}, but this message was seen by {others}: name one of \
             those, or omit --consumer for a new consumer",
            escape(unknown_consumer)
        )
    })
}

/// The result for one message, as printed by `--json`.
#[derive(Serialize)]
#[serde(tag = "became", rename_all = "snake_case")]
pub(super) enum Outcome {
    /// The message was published and removed from the parking queue.
    Sent { to: String },
    /// The message could not be sent and stays parked.
    Parked { why: String },
    /// Nothing shows that the message was parked, so it was left in the queue.
    Left { why: String },
    /// The message was deleted.
    Discarded,
}

#[derive(Serialize)]
struct OutcomeJson<'a> {
    message_id: Option<&'a str>,
    #[serde(flatten)]
    outcome: Outcome,
}

/// Prints each result as soon as it is known.
pub(super) struct Report {
    array: Option<JsonArray>,
    left: u32,
}

impl Report {
    pub(super) fn new(json: bool) -> Self {
        Self { array: json.then(JsonArray::default), left: 0 }
    }

    pub(super) fn record(&mut self, message: &ParkedMessage, outcome: Outcome) -> anyhow::Result<()> {
        let id = escape_or_dash(message.message_id());
        if let Outcome::Parked { why } | Outcome::Left { why } = &outcome {
            self.left += 1;
            let place = if matches!(outcome, Outcome::Parked { .. }) { "parked" } else { "in the queue" };
            notice(&format!("{id} stays {place}: {why}"));
        }
        match (&mut self.array, &outcome) {
            (Some(array), _) => array.print(&[OutcomeJson { message_id: message.message_id(), outcome }]),
            (None, Outcome::Sent { to }) => print(&format!("sent {id} to {to}\n")),
            (None, Outcome::Discarded) => print(&format!("discarded {id}\n")),
            (None, Outcome::Parked { .. } | Outcome::Left { .. }) => Ok(()),
        }
    }

    /// Finishes the output. The exit code is 1 if a message stayed in the queue.
    pub(super) fn end(self) -> anyhow::Result<ExitCode> {
        self.array.map_or(Ok(()), JsonArray::end)?;
        Ok(exit_code(self.left == 0))
    }
}
