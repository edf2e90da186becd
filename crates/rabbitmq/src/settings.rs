//! Connection and publishing settings.

use std::time::Duration;

use crate::endpoint::Endpoint;

/// How to reach the broker and how to publish; the defaults are those of the configuration file.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The broker's nodes, which are tried in turn. Must not be empty.
    pub endpoints: Vec<Endpoint>,
    /// The exchange that must exist; the empty name is the broker's default exchange.
    pub exchange: String,
    /// Its type, for the declaration: `topic`, `direct`, `fanout`, `headers`, or a plugin's.
    pub exchange_type: String,
    /// Whether to declare the exchange as durable, or only check that it exists.
    pub declare: bool,
    /// The number of publishing channels, each with at most one window in flight.
    pub lanes: usize,
    /// How long to wait for the confirms of a window.
    pub confirm_timeout: Duration,
    /// The heartbeat interval to request, in whole seconds, unless the URL sets one. The connection is
    /// considered dead after two intervals without traffic.
    pub heartbeat: Duration,
    /// How long to wait between attempts to connect.
    pub backoff: Backoff,
    /// Seeds the jitter.
    pub seed: u64,
    /// The connection name shown in the management UI.
    pub connection_name: String,
}

/// Exponential backoff between connection attempts, doubling from `first` up to `max`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// The first delay.
    pub first: Duration,
    /// The cap, before jitter.
    pub max: Duration,
    /// Random variation as a fraction of the delay: 0.2 means ±20%.
    pub jitter: f64,
}

impl Settings {
    /// Returns the default settings for these endpoints.
    pub fn new(endpoints: Vec<Endpoint>) -> Self {
        Self {
            endpoints,
            exchange: "postrider".to_owned(),
            exchange_type: "topic".to_owned(),
            declare: true,
            lanes: 8,
            confirm_timeout: Duration::from_secs(30),
            heartbeat: Duration::from_secs(10),
            backoff: Backoff::default(),
            seed: 0,
            connection_name: "postrider".to_owned(),
        }
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_millis(100), max: Duration::from_secs(5), jitter: 0.2 }
    }
}
