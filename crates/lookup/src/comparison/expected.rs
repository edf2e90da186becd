//! Decides which messages of an outbox row a consumer should get.

use postrider_config::{Config, Consumer, build};
use postrider_postgres::consumers::Owed;
use postrider_relay::{AggregateKey, EventRow, MappingSettings, Message, Position, matches_topic};
use sha2::{Digest as _, Sha256};

use super::subject::Subject;
use crate::consumers::selects;
use crate::events::OutboxRow;
use crate::events::mapper::RowMapper;
use crate::evidence::scan::ScannedRow;
use crate::routes::{self, Route};

/// The memory that one header takes in a [`Route`], apart from its name and its value.
const HEADER_BYTES: usize = 200;

/// Maps rows as the relay does, and applies `--bind` and `--exchange`. It ignores `outbox.only`, because a row can have changed
/// since it was sent.
pub(crate) struct Subscription<'a> {
    config: &'a Config,
    section: Option<&'a Consumer>,
    /// The periods of that section.
    owed: &'a [Owed],
    mapper: RowMapper,
    patterns: &'a [String],
    /// The value of `--exchange`.
    exchange: Option<&'a str>,
    /// The exchange to which `queue declare` would bind the queue. It is `None` if `rabbitmq.exchange` is a template.
    bound_exchange: Option<&'a str>,
    /// The values of `--type`, if the scan has not applied them.
    types: &'a [String],
    /// The values of the options that no row has matched so far.
    pub(crate) unmatched_patterns: Vec<&'a str>,
    pub(crate) unmatched_types: Vec<&'a str>,
    pub(crate) unmatched_exchange: Option<&'a str>,
}

/// An event to compare.
pub struct Candidate {
    pub(crate) row: ScannedRow,
    pub(crate) expected: Expected,
}

/// The messages of an event.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about one event")]
pub(crate) struct Expected {
    /// The consumer should get the event, unless it is filtered or withdrawn.
    pub(crate) is_wanted: bool,
    /// The messages that match, of which the consumer needs only one. If none matches, these are all of them.
    pub(crate) messages: Vec<ExpectedMessage>,
    /// One of them belongs to an additional route, which `replay --queue` does not send.
    pub(crate) has_extra_route: bool,
    /// The event has a message that does not match. It is false if the first message cannot be mapped, because none is sent then.
    pub(crate) has_other_messages: bool,
    /// The row gives no routing key or exchange to compare, so only a stored message can say where the event went.
    pub(crate) lacks_route: bool,
    pub(crate) has_sequence_number: bool,
    pub(crate) due_us: Option<i64>,
    /// Roughly the memory that its headers and its aggregate take while the event is examined.
    pub(crate) bytes: usize,
}

pub(crate) struct ExpectedMessage {
    pub(crate) id: String,
    /// The hash of its body, unless the row cannot be mapped.
    pub(crate) sha256: Option<[u8; 32]>,
    /// Describes its exchange and routing key, if it does not match.
    pub(crate) rejected_route: Option<String>,
}

impl<'a> Subscription<'a> {
    pub(crate) fn new(config: &'a Config, subject: &'a Subject<'a>, types: &'a [String]) -> Self {
        let (exchange, configured) = (subject.exchange, config.rabbitmq.exchange.constant());
        let is_typed = subject.section.is_none();
        Self {
            config,
            section: subject.section,
            owed: &subject.owed,
            mapper: RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) }),
            patterns: subject.bind,
            exchange: exchange.filter(|_| is_typed),
            bound_exchange: exchange.or(configured),
            types,
            unmatched_patterns: subject.bind.iter().filter(|_| is_typed).map(String::as_str).collect(),
            unmatched_types: types.iter().map(String::as_str).collect(),
            // The configured exchange cannot be mistyped.
            unmatched_exchange: exchange.filter(|_| is_typed && exchange != configured),
        }
    }

    /// Whether an option can reject a row. A section does not count, because its consumer may be owed nothing.
    pub(crate) fn has_options(&self) -> bool {
        self.section.is_none()
            && (!self.patterns.is_empty() || self.exchange.is_some() || !self.types.is_empty())
    }

    pub(crate) fn has_route(&self, route: &Route) -> bool {
        self.matches(Some(&route.exchange), Some(&route.routing_key), |owed| !owed.is_empty())
    }

    /// A value that the row does not give matches. Of a section's periods, only those count that `applies` accepts.
    fn matches(
        &self,
        exchange: Option<&str>,
        routing_key: Option<&str>,
        applies: impl Fn(&Owed) -> bool,
    ) -> bool {
        if self.section.is_some() {
            return self.owed.iter().filter(|owed| applies(owed)).any(|owed| match (exchange, routing_key) {
                (Some(exchange), Some(key)) => selects(self.config, owed, exchange, key),
                _ => routing_key.is_none_or(|key| matches_topic(&owed.pattern, key)),
            });
        }
        let is_bound =
            |key| self.patterns.is_empty() || self.patterns.iter().any(|pattern| matches_topic(pattern, key));
        exchange.zip(self.exchange).is_none_or(|(own, given)| own == given)
            && routing_key.is_none_or(is_bound)
    }

    /// The exchange of an event that matches, but that may not be meant for the queue because it goes through another exchange.
    pub(crate) fn other_exchange<'r>(&self, routes: &'r [Route]) -> Option<&'r str> {
        let mut exchanges = routes.iter().filter(|route| self.has_route(route)).map(|route| &*route.exchange);
        let first = exchanges.clone().next();
        first.filter(|_| exchanges.all(|exchange| Some(exchange) != self.bound_exchange))
    }

    pub(crate) fn expected(
        &mut self,
        row: &OutboxRow,
        scanned: &ScannedRow,
        now_us: i64,
    ) -> anyhow::Result<Expected> {
        let committed_us = row.time_us.unwrap_or(now_us).min(now_us);
        let Some(EventRow { result, due_us, .. }) =
            self.mapper.map(row, Position::default(), committed_us)?
        else {
            return Ok(Expected::default());
        };
        let (first, further, aggregate) = match &result {
            Ok(mapped) => (Ok(&mapped.message), &mapped.further, Some(&mapped.aggregate)),
            Err(refused) => (Err(refused), &refused.further, refused.aggregate.as_ref()),
        };
        let bytes = aggregate.map(AggregateKey::parts).map_or(0, |(kind, id)| 2 * (kind.len() + id.len()));
        let has_type =
            self.types.is_empty() || scanned.event_type.as_ref().is_some_and(|it| self.types.contains(it));
        self.unmatched_types.retain(|name| scanned.event_type.as_deref() != Some(name));
        let (mut expected, mut rejected) = (Expected { due_us, bytes, ..Expected::default() }, Vec::new());
        for (at, result) in std::iter::once(first).chain(further.iter().map(Result::as_ref)).enumerate() {
            let (exchange, routing_key, id) = match result {
                Ok(message) => {
                    expected.bytes += message.header_table().len() + message.headers().count() * HEADER_BYTES;
                    (Some(&*message.exchange), Some(message.routing_key()), Some(message.message_id()))
                }
                Err(refused) => {
                    let message = &refused.message;
                    (
                        message.exchange.as_deref(),
                        message.routing_key.as_deref(),
                        message.message_id.as_deref(),
                    )
                }
            };
            self.unmatched_exchange.take_if(|name| exchange == Some(*name));
            self.unmatched_patterns
                .retain(|pattern| !routing_key.is_some_and(|key| matches_topic(pattern, key)));
            if has_type && self.matches(exchange, routing_key, |owed| owed.includes(scanned.sent_us)) {
                let sha256 = result.ok().map(|message| Sha256::digest(message.body()).into());
                expected.is_wanted = true;
                expected.messages.extend(id.map(|id| ExpectedMessage {
                    id: id.to_owned(),
                    sha256,
                    rejected_route: None,
                }));
                expected.has_extra_route |= at > 0;
                expected.lacks_route |= routing_key.is_none()
                    || exchange.is_none() && (self.exchange.is_some() || self.section.is_some());
                expected.has_sequence_number |= result.is_ok_and(has_sequence_number);
            } else {
                expected.has_other_messages = first.is_ok();
                let rejected_route =
                    exchange.zip(routing_key).map(|(exchange, key)| routes::describe(exchange, key));
                rejected.extend(id.map(|id| ExpectedMessage {
                    id: id.to_owned(),
                    sha256: None,
                    rejected_route,
                }));
            }
        }
        if !expected.is_wanted {
            expected.messages = rejected;
        }
        Ok(expected)
    }
}

fn has_sequence_number(message: &Message) -> bool {
    message.headers().any(|(name, _)| name == "aggregate_seq")
}
