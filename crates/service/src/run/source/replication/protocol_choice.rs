//! Decides when a relay that has fallen back to protocol 1 returns to streaming. It performs no I/O.
//!
//! Each new walsender makes the server read the WAL again from the slot's `restart_lsn`, while all events wait. The relay therefore
//! returns only when that is cheap, and stays longer with protocol 1 each time that it needs it again soon.

use std::time::{Duration, Instant};

use postrider_config::Config;
use postrider_postgres::source::{Obstacle, Protocol};
use postrider_relay::Lsn;

/// How long the relay keeps protocol 1 after it has read the transaction. Each further fallback multiplies this time.
const FIRST_STAY: Duration = Duration::from_secs(5);
const STAY_FACTOR: u32 = 4;
/// Streaming for this long resets the stay.
const LONGEST_STAY: Duration = Duration::from_secs(600);
/// A server reads this much WAL again in about a second.
const CHEAP_WAL_BYTES: u64 = 128 << 20;
/// On a busy server, the slot always retains more than that. After [`LONGEST_STAY`], it is enough that the retained WAL is
/// this recent, which shows that no long transaction is open. The server moves `restart_lsn` about every 15 seconds.
const RECENT_WAL: Duration = Duration::from_secs(60);
/// Even with a tiny `limits.in_flight_bytes`, there is room for open transactions with a few events.
const HELD_BYTES_MIN: usize = 64 << 10;

/// The protocol for the next walsender. The choice outlives the sessions, so that a failed replacement still makes progress.
pub(super) struct ProtocolChoice {
    configured: Protocol,
    phase: Phase,
    stay: Duration,
    has_logical_messages: bool,
    /// The latest obstacle since the last fallback.
    obstacle: Option<Obstacle>,
}

enum Phase {
    Configured {
        returned_at: Option<Instant>,
    },
    /// These transactions have caused the fallback, and are not known to have ended.
    Awaiting(Vec<u32>),
    /// Protocol 1 is needed at least up to the end of the WAL, as the first check after their end has found it.
    Rereading {
        until: Lsn,
    },
    Staying {
        since: Instant,
        /// A time within [`RECENT_WAL`], and the end of the WAL at that time.
        recent: (Instant, Lsn),
    },
}

/// The positions that a check has found.
#[derive(Clone, Copy)]
pub(super) struct Positions {
    /// Where a new walsender would begin to read.
    pub(super) restart: Lsn,
    /// How far the relay has read.
    pub(super) read: Lsn,
    pub(super) wal_end: Lsn,
}

impl ProtocolChoice {
    pub(super) fn of(config: &Config) -> Self {
        let has_logical_messages = config.postgres.streaming && !config.outbox.message_prefix.is_empty();
        let configured = if config.postgres.streaming && !has_logical_messages {
            Protocol::Streaming { bytes_max: HELD_BYTES_MIN.max(config.limits.in_flight_bytes / 2) }
        } else {
            Protocol::AtCommit
        };
        Self { has_logical_messages, ..Self::new(configured) }
    }

    fn new(configured: Protocol) -> Self {
        Self {
            configured,
            phase: Phase::Configured { returned_at: None },
            stay: FIRST_STAY,
            has_logical_messages: false,
            obstacle: None,
        }
    }

    pub(super) fn configured_obstacle(&self) -> Option<Obstacle> {
        self.has_logical_messages.then_some(Obstacle::LogicalMessages)
    }

    pub(super) fn current(&self) -> Protocol {
        if matches!(self.phase, Phase::Configured { .. }) { self.configured } else { Protocol::AtCommit }
    }

    /// A new session reads the WAL again anyway, so it ends a stay.
    pub(super) fn for_new_session(&mut self, now: Instant) -> Protocol {
        if matches!(self.phase, Phase::Staying { .. }) {
            self.phase = Phase::Configured { returned_at: Some(now) };
        }
        self.current()
    }

    /// Keeps protocol 1 for a while, because the obstacle may go away. Returns whether it is a new one.
    pub(super) fn on_obstacle(&mut self, now: Instant, obstacle: &Obstacle) -> bool {
        let is_new = self.obstacle.as_ref() != Some(obstacle);
        if self.configured != Protocol::AtCommit {
            self.fall_back(now, Vec::new());
            self.phase = Phase::Staying { since: now, recent: (now, Lsn(u64::MAX)) };
        }
        self.obstacle = Some(obstacle.clone());
        is_new
    }

    /// Chooses protocol 1, at least until `transactions` have ended and have been read.
    pub(super) fn fall_back(&mut self, now: Instant, transactions: Vec<u32>) {
        self.stay = match self.phase {
            Phase::Configured { returned_at: Some(at) } if now < at + LONGEST_STAY => {
                LONGEST_STAY.min(self.stay * STAY_FACTOR)
            }
            _ => FIRST_STAY,
        };
        self.obstacle = None;
        self.phase = if transactions.is_empty() {
            Phase::Rereading { until: Lsn(u64::MAX) }
        } else {
            Phase::Awaiting(transactions)
        };
    }

    /// The transactions whose end the caller must report to [`Self::on_transactions_ended`].
    pub(super) fn awaited_transactions(&self) -> &[u32] {
        if let Phase::Awaiting(transactions) = &self.phase { transactions } else { &[] }
    }

    pub(super) fn on_transactions_ended(&mut self) {
        self.phase = Phase::Rereading { until: Lsn(u64::MAX) };
    }

    /// Returns true if the relay must now return to streaming.
    pub(super) fn on_checked(
        &mut self,
        now: Instant,
        Positions { restart, read, wal_end }: Positions,
    ) -> bool {
        match self.phase {
            Phase::Configured { .. } | Phase::Awaiting(_) => {}
            Phase::Rereading { until } if read < until.min(wal_end) => {
                self.phase = Phase::Rereading { until: until.min(wal_end) };
            }
            Phase::Rereading { .. } => self.phase = Phase::Staying { since: now, recent: (now, wal_end) },
            Phase::Staying { since, recent } => {
                let recent = if now < recent.0 + RECENT_WAL { recent } else { (now, wal_end) };
                self.phase = Phase::Staying { since, recent };
                let is_cheap = wal_end.0.saturating_sub(restart.0) <= CHEAP_WAL_BYTES;
                let is_recent = restart >= recent.1;
                if (is_cheap && now >= since + self.stay) || (is_recent && now >= since + LONGEST_STAY) {
                    self.phase = Phase::Configured { returned_at: Some(now) };
                    return true;
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAMING: Protocol = Protocol::Streaming { bytes_max: 1 };

    /// Falls back, and checks once a second. Returns the number of seconds until the relay streams again.
    fn seconds_away(choice: &mut ProtocolChoice, now: &mut Instant, at: impl Fn(u64) -> [u64; 3]) -> u64 {
        choice.fall_back(*now, Vec::new());
        let returned = (0..10_000).find(|second| {
            assert_eq!(choice.current(), Protocol::AtCommit);
            *now += Duration::from_secs(1);
            let [restart, read, wal_end] = at(*second).map(Lsn);
            choice.on_checked(*now, Positions { restart, read, wal_end })
        });
        assert_eq!(choice.current(), STREAMING);
        returned.unwrap()
    }

    #[test]
    fn frequent_fallbacks_lengthen_the_stay_and_a_quiet_period_resets_it() {
        let (mut choice, mut now) = (ProtocolChoice::new(STREAMING), Instant::now());
        let stays = [(); 6].map(|()| seconds_away(&mut choice, &mut now, |_| [9; 3]));
        assert_eq!(stays, [5, 20, 80, 320, 600, 600]);
        now += LONGEST_STAY;
        assert_eq!(seconds_away(&mut choice, &mut now, |_| [9; 3]), 5);
    }

    #[test]
    fn the_stay_begins_when_the_transaction_is_read_even_if_the_relay_remains_behind() {
        let (mut choice, mut now) = (ProtocolChoice::new(STREAMING), Instant::now());
        assert_eq!(seconds_away(&mut choice, &mut now, |second| [0, second, second + 1000]), 1005);
    }

    #[test]
    fn a_new_session_streams_only_if_the_transaction_has_been_read() {
        let (mut choice, now) = (ProtocolChoice::new(STREAMING), Instant::now());
        choice.fall_back(now, Vec::new());
        for (read, expected) in [(8, Protocol::AtCommit), (9, STREAMING)] {
            assert!(!choice.on_checked(now, Positions { restart: Lsn(0), read: Lsn(read), wal_end: Lsn(9) }));
            assert_eq!(choice.for_new_session(now), expected);
        }
    }

    #[test]
    fn an_open_transaction_prevents_the_return_even_in_a_new_session() {
        let (mut choice, mut now) = (ProtocolChoice::new(STREAMING), Instant::now());
        let caught_up = Positions { restart: Lsn(9), read: Lsn(9), wal_end: Lsn(9) };
        choice.fall_back(now, vec![7]);
        for _ in 0..3 {
            now += LONGEST_STAY;
            assert!(!choice.on_checked(now, caught_up));
        }
        assert_eq!(choice.for_new_session(now), Protocol::AtCommit);
        assert_eq!(choice.awaited_transactions(), [7]);
        choice.on_transactions_ended();
        assert!(!choice.on_checked(now, caught_up));
        assert!(choice.on_checked(now + FIRST_STAY, caught_up));
    }

    #[test]
    fn an_obstacle_is_reported_once_and_examined_again() {
        let (mut choice, now) = (ProtocolChoice::new(STREAMING), Instant::now());
        let caught_up = Positions { restart: Lsn(9), read: Lsn(9), wal_end: Lsn(9) };
        assert!(choice.on_obstacle(now, &Obstacle::OpenEnded));
        assert!(choice.on_checked(now + FIRST_STAY, caught_up));
        assert!(!choice.on_obstacle(now + FIRST_STAY, &Obstacle::OpenEnded));
        assert!(!choice.on_checked(now + FIRST_STAY * 2, caught_up));
    }

    #[test]
    fn a_busy_server_without_a_long_transaction_only_postpones_the_return() {
        let (mut choice, mut now) = (ProtocolChoice::new(STREAMING), Instant::now());
        let at = |second: u64| [second << 30, (second + 30) << 30, (second + 30) << 30];
        assert_eq!(seconds_away(&mut choice, &mut now, at), 630);
    }

    #[test]
    fn the_return_waits_while_a_long_transaction_makes_it_expensive() {
        for (cheap_from, expected) in [(30, 30), (5000, 5000)] {
            let (mut choice, mut now) = (ProtocolChoice::new(STREAMING), Instant::now());
            let at = |second| [u64::from(second >= cheap_from) << 30, 1 << 30, 1 << 30];
            assert_eq!(seconds_away(&mut choice, &mut now, at), expected);
        }
    }
}
