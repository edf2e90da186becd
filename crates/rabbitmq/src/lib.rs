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

mod compat;
mod endpoint;
mod outage;
mod protocol;
mod publisher;
mod settings;
mod tools;

pub use compat::*;
pub use endpoint::{Endpoint, UrlError};
pub use outage::{Outage, OutageKind};
pub use protocol::handshake::agreed_frame_max;
pub use publisher::Publisher;
pub use publisher::event::{Event, State};
pub use settings::{Backoff, Settings};
pub use tools::canary::CanaryQueue;
pub use tools::certificates::{Certificates, certificates};
pub use tools::inspect::{ExchangeFound, Inspection, WriteFound, inspect};
pub use tools::parking::{ParkedMessage, ParkingError, ParkingQueue, SendBackTo};
pub use tools::topology::{
    Declaration, Partitions, Topology, TopologyError, TopologyObject, declare_topology,
};

/// This module is for use by Postrider's other crates. Its items can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::protocol::handshake::release_series;
    pub use crate::tools::canary::{missing_canary_permissions, refused_canary_queue};
    pub use crate::tools::inspect::{first_refused_key, refused_creation};
}
