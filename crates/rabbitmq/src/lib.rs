//! Postrider's RabbitMQ client.
//!
//! A [`Publisher`] sends windows (batches of messages) over one connection in confirm mode and reconnects when
//! needed. It reports its [`State`] and the result of each window. A message counts as confirmed only if the
//! broker acked it *and* did not return it. Retries and ordering are decided by the `postrider-relay` crate.
//!
//! | module | purpose |
//! | --- | --- |
//! | `publisher` | reconnection, channels, and matching confirms and returns to messages |
//! | `tools` | occasional operations built on lapin, such as [`inspect`], [`CanaryQueue`] and [`ParkingQueue`] |
//! | `protocol` | transport, handshake and the frame codec |
//!
//! Applications should disable the `lapin` log target, because lapin logs returned messages with their bodies.
//! Connection errors are reported as an [`Outage`].
//!
//! # Behaviour of RabbitMQ and lapin 4.12 that shaped the design
//!
//! - An unroutable message is confirmed. Only `mandatory` reveals it, and its return arrives before its confirm.
//!   Confirms arrive out of order and can cover several messages.
//! - On loopback, eight overlapping windows of 128 events are as fast as unbounded pipelining, and larger windows only
//!   cost memory. One write per window also saves broker CPU time.
//! - Windows on different channels tend to finish together. The number of extra lanes therefore follows the recent peak
//!   of the confirms (`relay/src/publish/lanes.rs`). A limit that falls between two bursts leaves a distant broker
//!   idle.
//! - A bad publish closes the channel, and headers above `frame_max` the connection. The outcome of everything in
//!   flight is then unknown.
//! - A blocked broker stalls confirms without an error, and closing the connection hangs. Only heartbeats detect a
//!   frozen broker, so every wait has a timeout.
//! - lapin logs returned messages with their bodies, so that log target is disabled. Its `ShortString::from` panics
//!   above 255 bytes.
//! - Publishing and consuming need separate connections, because resource alarms block publishers.
//! - The default `max_message_size` is 128 MiB in 3.x and 16 MiB from 4.0.
//! - If an argument and a policy disagree, the lower limit or TTL applies, and the argument's dead-letter exchange. For
//!   `overflow`, a classic queue follows the argument and a quorum queue the policy.

mod endpoint;
mod outage;
mod protocol;
mod publisher;
mod settings;
mod tools;
mod url_mistake;

pub use endpoint::{Endpoint, UrlError};
pub use outage::{Outage, OutageKind};
pub use protocol::handshake::{agreed_frame_max, cluster_name, release_series};
pub use publisher::Publisher;
pub use publisher::event::{Event, State};
pub use settings::{Backoff, Settings};
pub use tools::canary::{CanaryQueue, missing_canary_permissions, refused_canary_queue};
pub use tools::certificates::{Certificates, certificates};
pub use tools::inspect::{
    ExchangeFound, Inspection, WriteFound, first_refused_key, inspect, refused_creation,
};
pub use tools::parking::{ParkedMessage, ParkingError, ParkingQueue, SendBackTo};
pub use tools::topology::exchange_type::{current_type, exchange_type};
pub use tools::topology::history::bind_topology;
pub use tools::topology::length::{QueueLength, queue_length, ready_messages};
pub use tools::topology::refill::{QueuedMessage, Sink, foreign_queue, has_consumers, remove_messages};
pub use tools::topology::unbind::unbind_topology;
pub use tools::topology::{
    Declaration, OWNER_ARGUMENT, Partitions, Topology, TopologyError, TopologyObject, declare_topology,
};
