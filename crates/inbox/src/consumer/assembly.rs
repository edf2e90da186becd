//! Creates the parts of a consumer, and gives each the others that it needs.
//!
//! Python, TypeScript and Rust group their files in the folders `telemetry`, `database`, `outbox`, `deadlines`,
//! `handling` and `broker`, each of which imports only earlier ones. Go and Java list the same groups in their
//! package's documentation.
//!
//! The store (`deferrals`, or `deferred/store.rs` in Rust) calls the SQL functions for deferred messages.
//!
//! The `scheduler` chooses the next messages to attempt, and keeps each aggregate in order. The `reporter` turns each
//! result and step into a log entry, metrics and a call of the application's callback.
//!
//! Rust has one loop for both drivers, and `inbox/src/consumer/database/driver/` adapts it to tokio-postgres and sqlx.

use std::sync::Arc;
use std::time::Duration;

use super::Settings;
use super::broker::intake::Intake;
use super::broker::partitions::Partitions;
use super::broker::queue::{ConnectBroker, Queue};
use super::broker::readiness::Readiness;
use super::database::driver::Driver;
use super::deadlines::connections::Connections;
use super::handling::attempt::Attempts;
use super::handling::batch::Batcher;
use super::handling::claim::Claims;
use super::handling::decider::Decider;
use super::handling::deferred::{Deferrals, Dispatcher, Retries, Startup, Taker};
use super::handling::gate::Gate;
use super::handling::liveness::Liveness;
use super::handling::reporter::Reporter;
use super::handling::runner::Runner;
use super::handling::scheduler::Batches;
use super::handling::store::Store;
use super::stop::Stop;
use super::telemetry::counters::ConsumerMetrics;
use super::telemetry::status::Health;
use crate::inbox::Inbox;

/// This outlasts a weekend.
const RETRY_FOR: Duration = Duration::from_hours(72);

/// A consumer that has not started, so that its options can still be changed.
pub(super) struct Builder {
    settings: Arc<Settings>,
    inbox: Inbox,
    connect_broker: ConnectBroker,
    pub(super) retry_for: Duration,
    pub(super) batches: Batches,
    pub(super) partitions: Option<Partitions>,
    pub(super) connections: Connections,
    pub(super) decider: Decider,
    pub(super) metrics: Arc<ConsumerMetrics>,
    pub(super) health: Health,
}

/// The parts of a consumer that run concurrently.
pub(super) struct Loops {
    pub(super) dispatcher: Dispatcher,
    pub(super) intake: Intake,
}

impl Builder {
    /// Registers the metrics. All options have their defaults.
    pub(super) fn new(
        settings: Settings,
        inbox: Inbox,
        connect_broker: ConnectBroker,
        driver: Box<dyn Driver>,
    ) -> Self {
        let settings = Arc::new(settings.clamped());
        let metrics = Arc::new(ConsumerMetrics::new(inbox.consumer(), &settings.queue));
        let health = Health::new(Arc::clone(&metrics));
        Self {
            connections: Connections::new(driver, &settings, health.clone()),
            decider: Decider::new(&settings, Reporter::new(Arc::clone(&metrics))),
            retry_for: RETRY_FOR,
            batches: Batches { size: 1, wait: Duration::ZERO },
            partitions: None,
            settings,
            inbox,
            connect_broker,
            metrics,
            health,
        }
    }

    /// Creates the parts in the order of their folders.
    pub(super) fn build(self, stop: &Stop) -> Loops {
        let Self {
            settings,
            inbox,
            connect_broker,
            retry_for,
            batches,
            partitions,
            connections,
            decider,
            metrics,
            health,
        } = self;

        let connections = Arc::new(connections);

        let (decider, gate) = (Arc::new(decider), Gate::default());
        let claims = Arc::new(Claims::new(&settings, &inbox, &connections, &health));
        let liveness = Arc::new(Liveness::new(&inbox, &connections, stop));
        let attempts =
            Arc::new(Attempts::new(&settings, &inbox, &connections, &claims, &liveness, &gate, &metrics));
        let deferrals = Deferrals::new(&settings, &inbox, &claims, retry_for);
        let store = Arc::new(Store::new(&connections, &liveness, deferrals));
        let batcher = Batcher::new(&settings, &connections, &claims, &gate, &attempts, &decider);
        let runner = Arc::new(Runner::new(&attempts, &store, &decider, batcher));
        let startup = Startup::new(&settings, &inbox, &connections);
        let taker = Taker::new(&settings, &inbox, &connections);
        let retries = Retries::new(&settings, &attempts, &store, &decider, &health, &metrics, stop);
        let dispatcher = Dispatcher::new(&settings, taker, retries, &gate, &health, stop);

        let intake = Intake {
            queue: Queue::new(&settings, connect_broker, partitions),
            readiness: Readiness::new(&settings, &claims, startup, &health),
            database_timeout: connections.waits.deadline,
            stop: stop.clone(),
            settings,
            batches,
            runner,
            liveness,
            health,
            metrics,
        };
        Loops { dispatcher, intake }
    }

    /// Lets the table of decisions test a consumer's options without starting it.
    #[cfg(test)]
    pub(super) fn decide(
        &self,
        job: &mut super::handling::job::Job,
        result: &super::handling::result::StepResult,
    ) {
        self.decider.decide(job, result);
    }
}
