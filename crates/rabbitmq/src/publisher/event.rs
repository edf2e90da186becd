//! The events that a publisher reports to its caller.

use postrider_relay::{Broker, BrokerLimits, PublishResult, Window};

use crate::outage::Outage;

/// A change of connection state or the result of a publish.
#[derive(Clone, Debug)]
pub enum Event {
    /// The connection's state changed.
    State(State),
    /// The result of a window. All results of a connection precede the [`State::Down`] that ends it.
    Answer(PublishResult),
}

/// The state of the publisher's connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Connected: the exchange exists and all channels are open.
    Ready {
        /// The negotiated limits.
        limits: BrokerLimits,
        /// The version that the broker announced, such as `3.13.7`.
        version: Option<String>,
        /// The cluster name that the broker announced.
        cluster_name: String,
    },
    /// A memory or disk alarm blocks publishing (`connection.blocked`). Windows stay in flight and their
    /// timeouts are paused until [`State::Ready`] or [`State::Down`] follows.
    Blocked {
        /// The reason given by the broker.
        reason: String,
    },
    /// Disconnected: windows in flight are discarded. This is reported once per outage, and again only when
    /// an endpoint fails for a different reason, so every report is worth logging.
    Down(Outage),
}

impl State {
    /// Converts to the form that the relay's state machine takes.
    pub fn broker(&self) -> Broker {
        match self {
            Self::Ready { limits, .. } => Broker::Ready(*limits),
            Self::Blocked { .. } => Broker::Blocked,
            Self::Down(_) => Broker::Down,
        }
    }
}

/// Identifies a connection, so that a window built for one connection is never sent on the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SessionNumber(pub(crate) u64);

/// A window to publish, and the session it was built for.
#[derive(Debug)]
pub(crate) struct SessionWindow {
    pub(crate) session: SessionNumber,
    pub(crate) window: Window,
}

/// An event, and the session it belongs to.
#[derive(Debug)]
pub(crate) struct SessionEvent {
    pub(crate) session: SessionNumber,
    pub(crate) event: Event,
}
