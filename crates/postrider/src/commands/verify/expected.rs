//! Decides which messages of an outbox row a consumer should get.

use postrider_postgres::internal::OutboxRow;
use postrider_relay::{Change, MappingSettings, Message, Position};

use crate::commands::selection::RowMapper;
use crate::config::{Config, build};
use crate::http_client::queue_finder::matches_topic;

/// Maps rows as the relay does, and applies `--bind`. It ignores `outbox.only`, because a row can have changed since it was sent.
pub(super) struct Subscription<'a> {
    mapper: RowMapper,
    patterns: &'a [String],
}

/// An event that the consumer should get, unless it is filtered or withdrawn.
#[derive(Default)]
pub(super) struct Expected {
    /// The ids of the messages that match. The consumer needs only one of them.
    pub(super) message_ids: Vec<String>,
    /// One of them belongs to an additional route, which `replay --queue` does not send.
    pub(super) has_extra_route: bool,
    /// The row gives no routing key, so only a stored message can say where the event went.
    pub(super) lacks_key: bool,
    pub(super) has_sequence_number: bool,
    pub(super) due_us: Option<i64>,
}

impl<'a> Subscription<'a> {
    pub(super) fn new(config: &Config, patterns: &'a [String]) -> Self {
        Self {
            mapper: RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) }),
            patterns,
        }
    }

    pub(super) fn matches(&self, routing_key: &str) -> bool {
        self.patterns.is_empty() || self.patterns.iter().any(|pattern| matches_topic(pattern, routing_key))
    }

    /// Returns `None` if the event is for other consumers.
    pub(super) fn expected(&mut self, row: &OutboxRow, now_us: i64) -> anyhow::Result<Option<Expected>> {
        let committed_us = row.time_us.unwrap_or(now_us).min(now_us);
        let (change, due_us) = self.mapper.map(row, Position::default(), committed_us)?;
        let (first, further) = match &change {
            Change::Event(mapped) => (Ok(&mapped.message), &mapped.further),
            Change::Refused(refused) => (Err(refused), &refused.further),
            _ => return Ok(None),
        };
        let (mut expected, mut is_wanted) = (Expected { due_us, ..Expected::default() }, false);
        for (at, result) in std::iter::once(first).chain(further.iter().map(Result::as_ref)).enumerate() {
            let (routing_key, id) = match result {
                Ok(message) => (Some(message.routing_key()), Some(message.message_id())),
                Err(refused) => (refused.draft.routing_key.as_deref(), refused.draft.message_id.as_deref()),
            };
            if routing_key.is_none_or(|key| self.matches(key)) {
                is_wanted = true;
                expected.message_ids.extend(id.map(str::to_owned));
                expected.has_extra_route |= at > 0;
                expected.lacks_key |= routing_key.is_none();
                expected.has_sequence_number |= result.is_ok_and(has_sequence_number);
            }
        }
        Ok(is_wanted.then_some(expected))
    }
}

fn has_sequence_number(message: &Message) -> bool {
    message.headers().any(|(name, _)| name == "aggregate_seq")
}
