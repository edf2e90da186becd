//! The kinds of fault and their seeded random sequence.

use std::fmt;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    BrokerRestarts,
    BrokerKilled,
    BrokerFreezes,
    BrokerBlocked,
    BrokerClosesConnections,
    BrokerLinkCut,
    BrokerLinkCutInFrame,
    BrokerLinkSilent,
    QueueUnbound,
    QueueFull,
    Poison,
    QuarantineRetried,
    PostgresRestarts,
    PostgresRestartsAtOnce,
    PostgresKilled,
    PostgresCrashes,
    WalsenderTerminated,
    PostgresLinkCut,
    PostgresLinkCutInFrame,
    PostgresLinkSilent,
    RelayKilled,
    KilledWhileSpilling,
    KilledWhileDraining,
    RelayTerminated,
    StandbyTakesOver,
}

/// An additional relay failure in the middle of a lasting fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Inner {
    Nothing,
    RelayKilled,
    RelayTerminated,
}

/// One fault and the pause before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) pause: Duration,
    pub(super) kind: Kind,
    /// The duration, for the kinds that have one.
    pub(super) hold: Duration,
    /// Selects one of three variations, such as which frame to cut.
    pub(super) variant: usize,
    pub(super) inner: Inner,
    /// Whether to wait for the relay to be ready before the next fault.
    pub(super) recovers: bool,
}

/// An endless sequence of faults. Each kind occurs once before any kind repeats.
pub(super) struct Sequence {
    random: fastrand::Rng,
    bag: Vec<Kind>,
}

impl Kind {
    const ALL: [Self; 25] = [
        Self::BrokerRestarts,
        Self::BrokerKilled,
        Self::BrokerFreezes,
        Self::BrokerBlocked,
        Self::BrokerClosesConnections,
        Self::BrokerLinkCut,
        Self::BrokerLinkCutInFrame,
        Self::BrokerLinkSilent,
        Self::QueueUnbound,
        Self::QueueFull,
        Self::Poison,
        Self::QuarantineRetried,
        Self::PostgresRestarts,
        Self::PostgresRestartsAtOnce,
        Self::PostgresKilled,
        Self::PostgresCrashes,
        Self::WalsenderTerminated,
        Self::PostgresLinkCut,
        Self::PostgresLinkCutInFrame,
        Self::PostgresLinkSilent,
        Self::RelayKilled,
        Self::KilledWhileSpilling,
        Self::KilledWhileDraining,
        Self::RelayTerminated,
        Self::StandbyTakesOver,
    ];

    /// Whether this kind lasts for [`Fault::hold`].
    fn lasts(self) -> bool {
        matches!(
            self,
            Self::BrokerFreezes
                | Self::BrokerBlocked
                | Self::BrokerLinkSilent
                | Self::QueueUnbound
                | Self::QueueFull
                | Self::PostgresLinkSilent
                | Self::BrokerKilled
        )
    }

    /// Whether this kind also closes the test consumer's connection.
    pub(super) fn breaks_consumers(self) -> bool {
        matches!(
            self,
            Self::BrokerRestarts | Self::BrokerKilled | Self::BrokerFreezes | Self::BrokerClosesConnections
        )
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::BrokerRestarts => "broker restarts",
            Self::BrokerKilled => "broker killed",
            Self::BrokerFreezes => "broker frozen",
            Self::BrokerBlocked => "broker blocked (memory alarm)",
            Self::BrokerClosesConnections => "broker closes all connections",
            Self::BrokerLinkCut => "link to the broker cut",
            Self::BrokerLinkCutInFrame => "link to the broker cut inside a frame",
            Self::BrokerLinkSilent => "link to the broker silent",
            Self::QueueUnbound => "queue unbound",
            Self::QueueFull => "queue full (reject-publish)",
            Self::Poison => "poison",
            Self::QuarantineRetried => "quarantine retried",
            Self::PostgresRestarts => "Postgres restarts (fast)",
            Self::PostgresRestartsAtOnce => "Postgres restarts (immediate)",
            Self::PostgresKilled => "Postgres killed",
            Self::PostgresCrashes => "a process of Postgres killed",
            Self::WalsenderTerminated => "walsender or polling backend terminated",
            Self::PostgresLinkCut => "link to Postgres cut",
            Self::PostgresLinkCutInFrame => "link to Postgres cut inside a frame",
            Self::PostgresLinkSilent => "link to Postgres silent",
            Self::RelayKilled => "relay killed",
            Self::KilledWhileSpilling => "relay killed while it spills a busy aggregate",
            Self::KilledWhileDraining => "relay killed while it sends spilled events",
            Self::RelayTerminated => "relay drained by SIGTERM, and started again",
            Self::StandbyTakesOver => "relay killed, standby takes over",
        }
    }
}

impl Fault {
    /// Whether to run `quarantine retry` after repairing the fault.
    pub(super) fn retries(&self) -> bool {
        self.kind == Kind::QueueUnbound && self.variant != 0
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.description())?;
        if self.kind.lasts() {
            write!(f, " for {:.1?}", self.hold)?;
        }
        if self.retries() {
            f.write_str(", then the quarantine is retried")?;
        }
        match self.inner {
            Inner::Nothing => Ok(()),
            Inner::RelayKilled => f.write_str(", relay killed halfway"),
            Inner::RelayTerminated => f.write_str(", relay stopped with SIGTERM halfway"),
        }
    }
}

impl Sequence {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: fastrand::Rng::with_seed(seed), bag: Vec::new() }
    }
}

impl Iterator for Sequence {
    type Item = Fault;

    fn next(&mut self) -> Option<Fault> {
        if self.bag.is_empty() {
            self.bag = Kind::ALL.into();
            self.random.shuffle(&mut self.bag);
        }
        let kind = self.bag.pop()?;
        let random = &mut self.random;
        let mut millis = |range| Duration::from_millis(random.u64(range));
        let (pause, hold) = (millis(200..4_000), millis(500..8_000));
        let inner = match random.u32(..4) {
            0 => Inner::RelayKilled,
            1 => Inner::RelayTerminated,
            _ => Inner::Nothing,
        };
        Some(Fault {
            pause,
            kind,
            hold,
            variant: random.usize(..3),
            inner: if kind.lasts() { inner } else { Inner::Nothing },
            recovers: random.bool(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_has_one_sequence_and_every_kind_in_it() {
        let draw = |seed| Sequence::new(seed).take(Kind::ALL.len()).collect::<Vec<_>>();
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        let drawn = draw(7);
        assert!(Kind::ALL.iter().all(|kind| drawn.iter().any(|fault| fault.kind == *kind)));
    }
}
