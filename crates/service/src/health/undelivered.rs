//! Events that the status page names because they keep failing or are in quarantine.

use std::time::Duration;

use postrider_postgres::ParkedEvent;
use postrider_relay::{Now, Reason, StuckEvent};
use serde::{Deserialize, Serialize};

use super::limiting::cut;

/// A few failures in quick succession are normal, for example while a queue elects a leader.
const ATTEMPTS_MIN: u32 = 3;
const WAITED_MIN: Duration = Duration::from_secs(5);

/// One event that has not been delivered. A part is `None` if the row has no readable value for it.
#[derive(Clone, Debug)]
pub struct Undelivered {
    /// `TYPE/ID`.
    pub(crate) aggregate: Option<String>,
    pub(crate) message_id: Option<String>,
    pub(crate) event_type: Option<String>,
    /// The exchange and the routing key.
    pub(crate) route: Option<(String, String)>,
    pub(crate) reason: Reason,
    /// RabbitMQ has closed the channel because of the message itself, so its exchange is not to blame.
    pub(crate) is_refused: bool,
    /// Failed attempts.
    pub(crate) attempts: u64,
    pub(crate) state: DeliveryState,
    /// The route's queues that are the likely cause, according to the management API.
    pub(crate) queues: Vec<String>,
}

/// Where an event that has failed is now.
#[derive(Clone, Debug)]
pub enum DeliveryState {
    /// The event is outstanding or spilled. See [`StuckEvent::retry_at`] for when no retry is planned.
    Stuck {
        /// How long it has waited so far.
        waited: Duration,
        /// The time until its next attempt.
        retry_in: Option<Duration>,
    },
    /// The event is in the quarantine table.
    Quarantined {
        /// The stored error text.
        detail: String,
    },
}

impl Undelivered {
    /// Returns `None` if the failure may still be momentary.
    pub(crate) fn stuck(stuck: &StuckEvent, now: Now) -> Option<Self> {
        let event = &stuck.event;
        let waited =
            Duration::from_micros(now.unix_us.saturating_sub(event.committed_us).try_into().unwrap_or(0));
        let retry_in = stuck.retry_at.map(|at| at.saturating_sub(now.mono));
        let is_held = retry_in.is_none() && stuck.reason != Reason::Unconfirmed;
        (is_held || event.failures >= ATTEMPTS_MIN || waited >= WAITED_MIN).then(|| Self {
            aggregate: event.aggregate.as_ref().map(|key| aggregate_name(key.parts())),
            message_id: event.message_id.as_deref().map(cut),
            event_type: event.event_type.as_deref().map(cut),
            route: event.exchange.as_deref().map(cut).zip(event.routing_key.as_deref().map(cut)),
            reason: stuck.reason,
            is_refused: stuck.reason == Reason::ChannelClosed && stuck.is_message_at_fault,
            attempts: event.failures.into(),
            state: DeliveryState::Stuck { waited, retry_in },
            queues: Vec::new(),
        })
    }

    /// Returns `None` if this release does not know the reason.
    pub(crate) fn quarantined(event: ParkedEvent) -> Option<Self> {
        let reason = Reason::ALL.into_iter().find(|reason| reason.as_str() == event.reason)?;
        Some(Self {
            aggregate: event.aggregate_type.as_deref().zip(event.aggregate_id.as_deref()).map(aggregate_name),
            message_id: event.message_id,
            event_type: event.event_type,
            route: event.exchange.zip(event.routing_key),
            reason,
            is_refused: reason == Reason::ChannelClosed && !blames_exchange(&event.detail),
            attempts: event.attempts.try_into().unwrap_or(0),
            state: DeliveryState::Quarantined { detail: event.detail },
            queues: Vec::new(),
        })
    }

    /// The exchange and routing key, if a queue behind them may be the cause.
    pub(crate) fn route_to_queue(&self) -> Option<(&str, &str)> {
        let route = self.route.as_ref().map(|(exchange, key)| (&**exchange, &**key));
        route.filter(|_| matches!(self.reason, Reason::Nacked | Reason::Unconfirmed))
    }

    /// Completes the sentence "The event is not delivered because …".
    pub(crate) fn cause(&self) -> &'static str {
        match self.reason {
            Reason::Unrouted => "no queue is bound for its routing key",
            Reason::Nacked => "RabbitMQ rejects it",
            Reason::Unconfirmed => "RabbitMQ does not confirm it",
            Reason::ChannelClosed if self.is_refused => "RabbitMQ refuses its message and closes the channel",
            Reason::ChannelClosed => "its exchange is missing, or the user may not publish to it",
            Reason::ConnectionClosed => "RabbitMQ closes the connection when it is published",
            Reason::MissingColumn => "a required column is missing",
            Reason::NullColumn => "a required column is NULL",
            Reason::BadValue => "a column has an invalid value",
            Reason::BadHeader => "AMQP cannot represent one of its headers",
            Reason::ShortString => "one of its properties is longer than 255 bytes",
            Reason::MessageTooLarge => "its payload is too large",
            Reason::HeaderTooLarge => "its headers are too large",
            Reason::Follower => "an earlier event of its aggregate is in quarantine",
            Reason::Scheduled => "it could not be scheduled",
        }
    }
}

/// The oldest event of a route that keeps failing, as the status document has it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Failing {
    /// `TYPE/ID`.
    pub aggregate: Option<String>,
    pub(crate) exchange: Option<String>,
    pub(crate) routing_key: Option<String>,
    /// The label that the metrics use.
    pub(crate) reason: String,
    /// See [`Undelivered::cause`].
    pub cause: String,
    /// See [`Undelivered::is_refused`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) refused: bool,
}

impl Failing {
    /// The exchange and the routing key.
    pub fn route(&self) -> Option<(&str, &str)> {
        self.exchange.as_deref().zip(self.routing_key.as_deref())
    }

    /// Whether no queue was bound for the message.
    pub fn is_unrouted(&self) -> bool {
        self.reason == Reason::Unrouted.as_str()
    }

    /// Whether the broker closed the channel because of the exchange, and not because of the message.
    pub fn blames_exchange(&self) -> bool {
        self.reason == Reason::ChannelClosed.as_str() && !self.refused
    }
}

impl From<Undelivered> for Failing {
    fn from(event: Undelivered) -> Self {
        let (reason, cause) = (event.reason.as_str().to_owned(), event.cause().to_owned());
        let (exchange, routing_key) = event.route.unzip();
        Self { aggregate: event.aggregate, exchange, routing_key, reason, cause, refused: event.is_refused }
    }
}

/// Whether the stored detail of `channel_closed` has the close code 403 or 404. An event that was not tried has no code, and
/// is on a route that has failed.
pub fn blames_exchange(detail: &str) -> bool {
    let code = detail.split(": ").nth(1).and_then(|rest| rest.split(' ').next()?.parse::<u16>().ok());
    matches!(code, None | Some(403 | 404))
}

fn aggregate_name((aggregate_type, aggregate_id): (&str, &str)) -> String {
    format!("{}/{}", cut(aggregate_type), cut(aggregate_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_close_codes_blame_the_exchange() {
        for (detail, expected) in [
            ("RabbitMQ closed the channel: 404 NOT_FOUND - no exchange 'shop': exchange \"shop\"", true),
            ("RabbitMQ closed the channel: 403 ACCESS_REFUSED - access to exchange 'shop'", true),
            ("not tried, because earlier events on its route failed: exchange \"shop\"", true),
            ("RabbitMQ closed the channel: 406 PRECONDITION_FAILED - message size 404 is too large", false),
            ("RabbitMQ closed the channel: 311 CONTENT_TOO_LARGE", false),
        ] {
            assert_eq!(blames_exchange(detail), expected, "{detail}");
        }
    }
}
