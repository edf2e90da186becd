//! Finds out on new connections whether this relay could publish. No message reaches a queue.

use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use postrider_config::{Config, ConfigError, build};
use postrider_rabbitmq::{Endpoint, ExchangeFound, Settings, WriteFound, inspect};
use postrider_terminal::table::escape;

/// What a probe has found, from the best result to the worst. The texts are fit for the log.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Usable,
    /// The broker answers, but an alarm blocks all of its publishers.
    Blocked,
    /// The user may not publish to the exchange.
    Denied(String),
    /// The probe could not connect, or could not use the exchange.
    Failed(String),
}

#[derive(Clone)]
pub(super) struct BrokerProbe {
    settings: Settings,
    /// False if the name of the exchange depends on the event. The permission to publish is then not checked.
    pub(super) knows_exchange: bool,
}

impl BrokerProbe {
    pub(super) fn new(config: &Config) -> Result<Self, ConfigError> {
        Ok(Self {
            settings: build::publisher(config)?,
            knows_exchange: config.rabbitmq.exchange.constant().is_some(),
        })
    }

    /// Returns the best result of all endpoints. They are tried together, because each silent one takes a whole timeout.
    pub(super) async fn run(&self) -> Access {
        let mut attempts: FuturesUnordered<_> =
            self.settings.endpoints.iter().map(|endpoint| self.try_endpoint(endpoint)).collect();
        let mut results = Vec::new();
        while let Some(access) = attempts.next().await {
            if access == Access::Usable {
                return access;
            }
            results.push(access);
        }
        results.into_iter().min().expect("a publisher has an endpoint")
    }

    async fn try_endpoint(&self, endpoint: &Endpoint) -> Access {
        // Erasing lapin's types keeps the callers within the compiler's recursion limit.
        let inspection = match inspect(endpoint, &self.settings).boxed().await {
            Ok(inspection) => inspection,
            Err(outage) => return Access::Failed(escape(&format!("failed to {outage}"))),
        };
        match (inspection.exchange, inspection.write) {
            (_, Some(WriteFound::Blocked(_))) => Access::Blocked,
            (_, Some(WriteFound::Refused(reply))) if self.knows_exchange => {
                Access::Denied(format!("failed to publish: {}", escape(&reply)))
            }
            (ExchangeFound::There, _) => Access::Usable,
            (
                ExchangeFound::Missing(reply)
                | ExchangeFound::Different(reply)
                | ExchangeFound::Refused(reply),
                _,
            ) => Access::Failed(format!("failed to use the exchange: {}", escape(&reply))),
        }
    }
}
