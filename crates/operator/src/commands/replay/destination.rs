//! Finds out where a replay goes, and which events a queue's bindings allow there.

use std::num::NonZeroU16;

use postrider_config::{Config, ConfigError};
use postrider_lookup::consumers::description;
use postrider_postgres::Admin;
use postrider_postgres::consumers::{self, Description};

use super::arguments::Replay;
use crate::replays::plan::ReplayTo;

pub(super) struct Destination<'a> {
    config: &'a Config,
    replay: &'a Replay,
    /// The consumer that reads the queue of `--queue`, if it is described.
    consumer: Option<Description>,
    /// The exchange that chooses among that consumer's partitions.
    hash_exchange: Option<String>,
}

impl<'a> Destination<'a> {
    /// Fails if nothing says which events belong in the queue, because publishing to it bypasses its bindings.
    pub(super) async fn find(admin: &Admin, config: &'a Config, replay: &'a Replay) -> anyhow::Result<Self> {
        let Some(queue) = &replay.queue else {
            return Ok(Self { config, replay, consumer: None, hash_exchange: None });
        };
        let records = consumers::recorded(admin, &config.postgres.slot).await?;
        let mut known: Vec<_> = config.consumers.iter().map(description).collect();
        known.extend(records.iter().map(|record| record.description.clone()));
        let consumer = known.iter().find(|consumer| consumer.queue == *queue).cloned();
        let refuse = |why: &str| Err(ConfigError(format!("replay to the queue {queue:?}: {why}")).into());
        if consumer.is_none() {
            if let Some(owner) = known.iter().find(|consumer| is_partition(queue, consumer)) {
                return refuse(&format!(
                    "it would get the aggregates of the other partitions; give --queue {}",
                    owner.queue
                ));
            }
            if replay.bind.is_empty() && replay.filter.id.is_empty() {
                return refuse(
                    "no [[consumer]] section describes it, so it could get events that it is not bound for. Give its \
                     patterns with --bind, or name the events with --id",
                );
            }
        }
        let hash_exchange =
            consumer.as_ref().and_then(|it| it.partitions).map(|_| format!("{queue}.partitions"));
        Ok(Self { config, replay, consumer, hash_exchange })
    }

    pub(super) fn to(&self) -> ReplayTo<'_> {
        match (self.hash_exchange.as_ref().or(self.replay.exchange.as_ref()), &self.replay.queue) {
            (Some(exchange), _) => ReplayTo::Exchange(exchange),
            (None, Some(queue)) => ReplayTo::Queue(queue),
            (None, None) => ReplayTo::OwnRoute,
        }
    }

    /// Whether [`Self::receives`] can be false.
    pub(super) fn has_bindings(&self) -> bool {
        self.consumer.is_some() || !self.replay.bind.is_empty()
    }

    /// Whether a message matches both the consumer's bindings and `--bind`.
    pub(super) fn receives(&self, exchange: &str, routing_key: &str) -> bool {
        let bound = self.consumer.as_ref().and_then(|consumer| consumer.exchange.as_deref());
        let selects = |patterns: &[String]| self.config.routes_to(bound, patterns, exchange, routing_key);
        self.consumer.as_ref().is_none_or(|consumer| selects(&consumer.bindings))
            && (self.replay.bind.is_empty() || selects(&self.replay.bind))
    }
}

fn is_partition(queue: &str, consumer: &Description) -> bool {
    (0..consumer.partitions.map_or(0, NonZeroU16::get))
        .any(|number| queue == format!("{}.{number}", consumer.queue))
}
