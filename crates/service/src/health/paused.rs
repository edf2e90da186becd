//! What fills the buffer while reading is paused, and the advice that `status`, the page and `doctor` give.

use postrider_relay::{Reason, Relay};
use postrider_terminal::table::{bytes, count, escape};
use serde::{Deserialize, Serialize};

use super::limiting::cut;
use super::waiting::Spilled;

/// The aggregate or route whose events keep the relay from reading others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paused {
    /// `TYPE/ID`, unless a route is responsible.
    pub aggregate: Option<String>,
    /// The exchange of the route, if a route is responsible.
    pub exchange: Option<String>,
    /// The routing key of that route, unless the listener hides it.
    pub routing_key: Option<String>,
    /// Why the events fail. It is null for an aggregate that is only busy.
    pub reason: Option<String>,
    /// The number of its events in memory.
    pub events: usize,
    /// The route's queues that are the likely cause, according to the management API.
    pub queues: Vec<String>,
    /// Whether this process can ask that API.
    #[serde(skip)]
    pub has_management: bool,
}

impl Paused {
    pub(crate) fn of(relay: &Relay) -> Option<Self> {
        let ((aggregate, message), reason, events) = relay.bottleneck()?;
        Some(Self {
            aggregate: aggregate.map(|key| format!("{}/{}", cut(key.parts().0), cut(key.parts().1))),
            exchange: message.map(|message| message.exchange.to_string()),
            routing_key: message.map(|message| message.routing_key().to_owned()),
            reason: reason.map(|reason| reason.as_str().to_owned()),
            events,
            queues: Vec::new(),
            has_management: false,
        })
    }

    /// The exchange, if a queue behind it may be the cause.
    pub fn exchange_of_queue(&self) -> Option<&str> {
        self.exchange
            .as_deref()
            .filter(|_| matches!(self.reason(), Some(Reason::Nacked | Reason::Unconfirmed)))
    }

    fn reason(&self) -> Option<Reason> {
        Reason::ALL.into_iter().find(|reason| Some(reason.as_str()) == self.reason.as_deref())
    }

    /// Names the cause in one line, in which text from rows is escaped.
    pub fn describe(&self) -> String {
        let events = count(self.events as u64, "event");
        let cause = match (&self.exchange, &self.aggregate, &self.reason) {
            (Some(exchange), ..) => {
                let why = match self.reason() {
                    Some(Reason::Nacked) => "RabbitMQ rejects them",
                    Some(Reason::Unrouted) => "no queue is bound",
                    Some(Reason::Unconfirmed) => "RabbitMQ does not confirm them",
                    _ => "RabbitMQ refuses the route",
                };
                let queues: Vec<_> = self.queues.iter().map(|queue| format!("{queue:?}")).collect();
                let queues = match &queues[..] {
                    [] => String::new(),
                    [queue] => format!(" (queue {queue})"),
                    several => format!(" (queues {})", several.join(", ")),
                };
                let key = self
                    .routing_key
                    .as_ref()
                    .map_or_else(String::new, |key| format!(", routing key {key:?}"));
                format!("{events} for exchange {exchange:?}{key}{queues}, because {why}")
            }
            (None, Some(aggregate), None) => {
                format!("{events} of aggregate {aggregate}, which are sent one after another")
            }
            (None, aggregate, reason) => {
                let of = aggregate.as_ref().map_or_else(String::new, |name| format!(" of aggregate {name}"));
                format!(
                    "{events}{of}, of which the first cannot be sent ({})",
                    reason.as_deref().unwrap_or("?")
                )
            }
        };
        escape(&format!("reading has paused: the full buffer holds {cause}"))
    }

    /// What an operator can do, most direct first.
    pub fn remedies(&self, spilled: &Spilled) -> Vec<String> {
        let direct = match (self.reason(), &self.exchange) {
            (None, _) => None,
            (Some(Reason::Nacked), _) if self.queues.is_empty() && !self.has_management => Some(
                "Drain the route's full queue or raise its limit. With rabbitmq.management_url, the relay names \
                 the queue.",
            ),
            (Some(Reason::Nacked), _) => Some("Drain the queue or raise its length limit."),
            (Some(Reason::Unrouted), _) => Some("Bind a queue for this routing key."),
            (Some(Reason::Unconfirmed), _) => Some("Check that the route's quorum queues have a majority."),
            (Some(_), Some(_)) => {
                Some("Check that the exchange exists and that the relay may publish to it.")
            }
            (Some(_), None) => {
                return vec!["Fix the cause that the relay's log gives for the event.".to_owned()];
            }
        };
        let spill = if spilled.limit_bytes == 0 {
            Some(
                "Set limits.spill_bytes, so that such events wait in PostgreSQL and the others are delivered."
                    .to_owned(),
            )
        } else if spilled.at_limit {
            Some(format!("Raise limits.spill_bytes, because its {} are used up.", bytes(spilled.limit_bytes)))
        } else {
            None
        };
        direct.map(str::to_owned).into_iter().chain(spill).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_named_with_its_remedy() {
        let text = |text: &str| Some(text.to_owned());
        let route =
            |reason| Paused { exchange: text("shop"), routing_key: text("a.b"), reason, ..Paused::default() };
        for (paused, cause, remedy) in [
            (
                Paused { aggregate: text("order/4\n2"), ..Paused::default() },
                r"of aggregate order/4\n2",
                "Set limits",
            ),
            (route(text("nacked")), r#""shop", routing key "a.b", because RabbitMQ rejects"#, "Drain"),
            (route(text("unrouted")), "no queue is bound", "Bind"),
            (Paused { reason: text("bad_header"), ..Paused::default() }, "(bad_header)", "Fix"),
        ] {
            assert!(paused.describe().contains(cause), "{}", paused.describe());
            assert!(paused.remedies(&Spilled::default())[0].starts_with(remedy), "{paused:?}");
        }
    }

    #[test]
    fn the_advice_about_spilling_depends_on_its_state() {
        let enabled = Spilled { limit_bytes: 2048, ..Spilled::default() };
        let advice = |spilled| Paused::default().remedies(&spilled).concat();
        assert!(advice(Spilled::default()).starts_with("Set limits.spill_bytes"));
        assert!(advice(Spilled { at_limit: true, ..enabled }).contains("2.0 kB are used up"));
        assert_eq!(advice(enabled), "");
    }
}
