//! Verifies that an exchange exists before many events are published to it.
//!
//! Publishing to a missing exchange closes the channel, and every unconfirmed message on that channel must
//! then be sent again. To avoid those duplicates, the first event to each exchange is sent alone, as a
//! *probe*. Methods that return aggregate ids return the aggregates that no longer need to wait for a probe.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::aggregates::AggregateId;
use crate::message::Message;
use crate::pgoutput::Position;

/// Exchange names can come from rows. At this many, the verified ones are forgotten and probed again when
/// needed.
const EXCHANGES_MAX: usize = 1024;

#[derive(Debug)]
enum Exchange {
    /// The probe's position, and the aggregates waiting for its result.
    Probing(Position, VecDeque<AggregateId>),
    Verified,
}

/// The state of an exchange as it affects one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExchangeStatus {
    Verified,
    /// This message is the probe.
    Probe,
    /// No probe has been started.
    Unverified,
    /// Another message is the probe.
    ProbePending,
}

/// What is known about exchanges on the current connection.
#[derive(Debug)]
pub(super) struct Exchanges {
    /// The publisher declares or checks this exchange when it connects.
    configured: Arc<str>,
    /// A sorted map keeps the simulation deterministic.
    others: BTreeMap<Arc<str>, Exchange>,
}

impl Exchanges {
    pub(super) fn new(configured: Arc<str>) -> Self {
        Self { configured, others: BTreeMap::new() }
    }

    pub(super) fn status(&self, message: &Message) -> ExchangeStatus {
        if message.exchange == self.configured {
            return ExchangeStatus::Verified;
        }
        match self.others.get(&message.exchange) {
            None => ExchangeStatus::Unverified,
            Some(Exchange::Verified) => ExchangeStatus::Verified,
            Some(Exchange::Probing(probe, _)) if *probe == message.position => ExchangeStatus::Probe,
            Some(Exchange::Probing(..)) => ExchangeStatus::ProbePending,
        }
    }

    pub(super) fn start_probe(&mut self, message: &Message) {
        if self.others.len() >= EXCHANGES_MAX {
            self.others.retain(|_, exchange| matches!(exchange, Exchange::Probing(..)));
        }
        let probing = Exchange::Probing(message.position, VecDeque::new());
        self.others.insert(Arc::clone(&message.exchange), probing);
    }

    /// Makes the aggregate whose head is `message` wait for the probe's result.
    pub(super) fn wait(&mut self, message: &Message, id: AggregateId) {
        if let Some(Exchange::Probing(_, waiters)) = self.others.get_mut(&message.exchange) {
            waiters.push_back(id);
        }
    }

    pub(super) fn remove_waiters(&mut self, ids: &BTreeSet<AggregateId>) {
        for exchange in self.others.values_mut() {
            if let Exchange::Probing(_, waiters) = exchange {
                waiters.retain(|id| !ids.contains(id));
            }
        }
    }

    /// Records that the message's exchange exists.
    pub(super) fn verified(&mut self, message: &Message) -> VecDeque<AggregateId> {
        let Some(exchange) = self.others.get_mut(&message.exchange) else { return VecDeque::new() };
        waiters(std::mem::replace(exchange, Exchange::Verified))
    }

    /// If `message` is the probe, lets the next event probe instead.
    pub(super) fn cancel_probe(&mut self, message: &Message) -> VecDeque<AggregateId> {
        if self.status(message) == ExchangeStatus::Probe { self.invalidate(message) } else { VecDeque::new() }
    }

    /// Forgets the message's exchange, so that it is probed again.
    pub(super) fn invalidate(&mut self, message: &Message) -> VecDeque<AggregateId> {
        self.others.remove(&message.exchange).map_or_default(waiters)
    }

    /// Forgets all exchanges.
    pub(super) fn clear(&mut self) -> Vec<AggregateId> {
        std::mem::take(&mut self.others).into_values().flat_map(waiters).collect()
    }
}

fn waiters(exchange: Exchange) -> VecDeque<AggregateId> {
    match exchange {
        Exchange::Probing(_, waiters) => waiters,
        Exchange::Verified => VecDeque::new(),
    }
}
