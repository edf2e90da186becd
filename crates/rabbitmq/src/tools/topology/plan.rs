//! Lists the exchanges, queues and bindings that make up a consumer's topology.

use std::fmt;
use std::num::NonZeroU16;

use lapin::types::{AMQPValue, FieldTable};

use crate::settings::Settings;
use crate::tools::parking::PARKED_SUFFIX;

pub(super) const CONSISTENT_HASH: &str = "x-consistent-hash";
/// The binding argument for [`Topology::owner`]. RabbitMQ keeps bindings apart that differ in an argument, and a headers exchange
/// does not match on one that begins with `x-`.
pub const OWNER_ARGUMENT: &str = "x-postrider-relay";

/// The queues of one consumer and the events that they receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The queue's name, or the prefix of the partitions' names.
    pub queue: String,
    /// The binding keys on the relay's exchange.
    pub patterns: Vec<String>,
    /// Spreads the events over several queues.
    pub partitions: Option<Partitions>,
    /// Identifies the relay that describes the consumer. Its bindings carry this value, and a queue that exists is used as it is.
    pub owner: Option<String>,
}

/// How events are spread over several queues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partitions {
    /// The number of queues.
    pub count: NonZeroU16,
    /// Messages with the same value in this header go to the same queue.
    pub hash_header: String,
}

/// One object on the broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopologyObject {
    /// A durable exchange.
    Exchange {
        /// The exchange's name.
        name: String,
        /// The exchange type.
        kind: String,
        /// The header that a consistent-hash exchange routes by.
        hash_header: Option<String>,
    },
    /// A quorum queue without a delivery limit.
    Queue {
        /// The queue's name.
        name: String,
        /// The queue that receives its rejected messages; `None` if this is a parking queue.
        parking: Option<String>,
    },
    /// A binding.
    Binding {
        /// The exchange that routes.
        source: String,
        /// The queue or exchange that receives.
        destination: String,
        /// Whether the destination is an exchange.
        to_exchange: bool,
        /// The binding key.
        key: String,
        /// See [`Topology::owner`].
        owner: Option<String>,
    },
}

impl Topology {
    /// Returns the objects in creation order. The bindings to the relay's exchange come last, so that no event is
    /// routed while partitions are missing.
    pub(super) fn objects(&self, settings: &Settings) -> Vec<TopologyObject> {
        let mut objects = vec![TopologyObject::Exchange {
            name: settings.exchange.clone(),
            kind: settings.exchange_type.clone(),
            hash_header: None,
        }];
        let destination = if let Some(Partitions { count, hash_header }) = &self.partitions {
            objects.push(TopologyObject::Exchange {
                name: self.hash_exchange(),
                kind: CONSISTENT_HASH.to_owned(),
                hash_header: Some(hash_header.clone()),
            });
            // The highest partition is created first, so that it records the count even if the run is interrupted.
            objects
                .extend((0..count.get()).rev().flat_map(|index| queue_with_parking(self.partition(index))));
            // On a consistent-hash exchange, the binding key is the queue's weight.
            objects.extend((0..count.get()).map(|index| TopologyObject::Binding {
                source: self.hash_exchange(),
                destination: self.partition(index),
                to_exchange: false,
                key: "1".to_owned(),
                owner: None,
            }));
            self.hash_exchange()
        } else {
            objects.extend(queue_with_parking(self.queue.clone()));
            self.queue.clone()
        };
        objects.extend(self.patterns.iter().map(|pattern| TopologyObject::Binding {
            source: settings.exchange.clone(),
            destination: destination.clone(),
            to_exchange: self.partitions.is_some(),
            key: pattern.clone(),
            owner: self.owner.clone(),
        }));
        objects
    }

    pub(super) fn partition(&self, index: u16) -> String {
        format!("{}.{index}", self.queue)
    }

    pub(super) fn hash_exchange(&self) -> String {
        format!("{}.partitions", self.queue)
    }
}

pub(super) fn parking_queue(name: &str) -> String {
    format!("{name}{PARKED_SUFFIX}")
}

pub(super) fn binding_arguments(owner: Option<&str>) -> FieldTable {
    let mut table = FieldTable::default();
    if let Some(owner) = owner {
        table.insert(OWNER_ARGUMENT.into(), AMQPValue::LongString(owner.into()));
    }
    table
}

fn queue_with_parking(name: String) -> [TopologyObject; 2] {
    let parking = parking_queue(&name);
    [
        TopologyObject::Queue { name: parking.clone(), parking: None },
        TopologyObject::Queue { name, parking: Some(parking) },
    ]
}

impl TopologyObject {
    /// Returns the arguments of the object's declaration.
    pub(super) fn arguments(&self, delivery_limit: i32) -> FieldTable {
        let text = |text: &str| AMQPValue::LongString(text.into());
        let mut table = FieldTable::default();
        match self {
            Self::Exchange { hash_header: Some(header), .. } => {
                table.insert("hash-header".into(), text(header));
            }
            Self::Binding { owner, .. } => return binding_arguments(owner.as_deref()),
            Self::Exchange { .. } => {}
            Self::Queue { parking, .. } => {
                table.insert("x-queue-type".into(), text("quorum"));
                table.insert("x-delivery-limit".into(), AMQPValue::LongInt(delivery_limit));
                // At-least-once dead-lettering requires this, and a length limit added later then drops nothing.
                table.insert("x-overflow".into(), text("reject-publish"));
                if let Some(parking) = parking {
                    table.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
                    table.insert("x-dead-letter-exchange".into(), text(""));
                    table.insert("x-dead-letter-routing-key".into(), text(parking));
                    table.insert("x-dead-letter-strategy".into(), text("at-least-once"));
                }
            }
        }
        table
    }

    /// Returns the reason why the broker would reject or alter the object's name or key.
    pub(super) fn name_problem(&self) -> Option<&'static str> {
        match self {
            Self::Exchange { name, .. } | Self::Queue { name, .. } | Self::Binding { key: name, .. }
                if name.len() > 255 =>
            {
                Some("names and patterns are limited to 255 bytes")
            }
            Self::Exchange { name, .. } | Self::Queue { name, .. }
                if name.is_empty() || name.contains(char::is_control) =>
            {
                Some("a name must not be empty or contain control characters")
            }
            Self::Queue { name, .. } if name.starts_with("amq.") => {
                Some("RabbitMQ reserves the prefix \"amq.\"")
            }
            _ => None,
        }
    }
}

impl fmt::Display for TopologyObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exchange { name, kind, .. } => write!(f, "{kind} exchange {name:?}"),
            Self::Queue { name, parking: Some(_) } => write!(f, "queue {name:?}"),
            Self::Queue { name, parking: None } => write!(f, "parking queue {name:?}"),
            Self::Binding { source, destination, key, .. } => {
                write!(f, "binding {key:?} from {source:?} to {destination:?}")
            }
        }
    }
}
