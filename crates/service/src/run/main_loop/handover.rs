//! Gives the slot or the lease to a standby if that standby can use the broker and this relay cannot.
//!
//! [`super::successor_search`] decides when that is the case.

use std::time::{Duration, Instant};

use postrider_config::{Config, ConfigError};
use postrider_rabbitmq::State;
use postrider_relay::Snapshot;
use tracing::warn;

use super::MainLoop;
use super::broker_probe::BrokerProbe;
use super::session::SessionState;
use super::successor_search::{Search, SuccessorSearch};
use crate::run::source::EventSource;

/// How long a relay leaves the slot to its successor before it competes again.
const SUCCESSOR_TIME: Duration = Duration::from_secs(10);
/// The same for as long as the relay cannot publish. A distant successor needs dozens of round trips to take the slot.
const SUCCESSOR_TIME_MAX: Duration = Duration::from_secs(40);
/// The pause between the attempts of a standby that cannot publish. The others try several times per second.
const DEFERRING_PAUSE: Duration = Duration::from_secs(3);

/// The state of handovers that outlives a session.
pub(super) struct Handover {
    search: Search,
    handed_over_at: Option<Instant>,
}

impl<S: EventSource> MainLoop<S> {
    /// Starts or stops the search for a successor.
    pub(super) fn update_handover(&mut self, now: Instant, snapshot: &Snapshot) {
        self.extend_successor_time(now);
        // An alarm blocks every relay.
        let is_blocked = matches!(self.broker, Some(State::Blocked { .. }));
        let is_waiting = !self.has_broker() || snapshot.windows > 0;
        let SessionState::Open(session) = &mut self.session else { return };
        if !S::HANDS_OVER || snapshot.draining || is_blocked {
            return session.successor_search.reset();
        }
        let SuccessorSearch { failures, running } = &mut session.successor_search;
        if is_waiting {
            failures.record(now);
        }
        if !failures.persist(now) {
            *running = None;
        } else if running.is_none()
            && let Some(admin) = self.source.connection()
        {
            *running = Some(Box::pin(self.handover.search.clone().run(admin.clone())));
        }
    }

    pub(super) fn hand_over(&mut self, why: &str) {
        warn!("handing over to a standby that can use RabbitMQ, because this relay {why}");
        self.standby_probe.on_handover(why);
        self.handover.handed_over_at = Some(Instant::now());
        let cause = self.source.stand_by(SUCCESSOR_TIME);
        self.on_disconnected(cause);
    }

    /// Keeps a relay that still cannot publish from taking the slot back before a slow successor has it.
    fn extend_successor_time(&mut self, now: Instant) {
        let Some(at) = self.handover.handed_over_at else { return };
        let extended = now - at + DEFERRING_PAUSE;
        if (SUCCESSOR_TIME..SUCCESSOR_TIME_MAX).contains(&extended)
            && self.is_standby()
            && self.standby_probe.has_handed_over()
        {
            self.source.stand_by(DEFERRING_PAUSE);
        }
    }

    /// Delays the next attempt of a standby that cannot publish, so that another one usually gets a free slot first.
    pub(super) fn defer_to_other_standbys(&mut self) {
        if self.is_standby()
            && (matches!(self.broker, Some(State::Down(_))) || self.standby_probe.has_handed_over())
        {
            self.source.stand_by(DEFERRING_PAUSE);
        }
    }
}

impl Handover {
    pub(super) fn new(config: &Config) -> Result<Self, ConfigError> {
        let search = Search { slot: config.postgres.slot.clone(), probe: BrokerProbe::new(config)? };
        Ok(Self { search, handed_over_at: None })
    }
}
