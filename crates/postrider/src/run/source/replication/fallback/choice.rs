//! Decides when a relay that has fallen back to protocol 1 returns to streaming. It performs no I/O.
//!
//! Each new walsender makes the server read the WAL again from the slot's `restart_lsn`, while all events wait. The relay therefore
//! prefers to return when that is cheap, and stays longer with protocol 1 each time that it needs it again soon.

use std::time::{Duration, Instant};

use postrider_postgres::internal::source::Protocol;
use postrider_relay::Lsn;

use crate::config::Config;

/// How long the relay keeps protocol 1 after it has read the transaction. Each further fallback multiplies this time.
const FIRST_STAY: Duration = Duration::from_secs(5);
const STAY_FACTOR: u32 = 4;
/// After this time the relay returns whatever it costs. Streaming for as long resets the stay.
const LONGEST_STAY: Duration = Duration::from_secs(600);
/// A server reads this much WAL again in about a second.
const CHEAP_WAL_BYTES: u64 = 128 << 20;
/// Even with a tiny `limits.in_flight_bytes`, there is room for open transactions with a few events.
const HELD_BYTES_MIN: usize = 64 << 10;

/// The protocol for the next walsender. The choice outlives the sessions, so that a failed replacement still makes progress.
pub(crate) struct ProtocolChoice {
    configured: Protocol,
    phase: Phase,
    stay: Duration,
}

#[derive(Clone, Copy)]
enum Phase {
    Configured {
        returned_at: Option<Instant>,
    },
    /// Protocol 1 is needed at least up to the end of the WAL, as the first check after the fallback has found it.
    Rereading {
        until: Lsn,
    },
    Staying {
        since: Instant,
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
    pub(crate) fn of(config: &Config) -> Self {
        // A streamed logical message does not name its savepoint, so nothing shows whether it was rolled back.
        Self::new(if config.postgres.streaming && config.outbox.message_prefix.is_empty() {
            Protocol::Streaming { bytes_max: HELD_BYTES_MIN.max(config.limits.in_flight_bytes / 2) }
        } else {
            Protocol::AtCommit
        })
    }

    fn new(configured: Protocol) -> Self {
        Self { configured, phase: Phase::Configured { returned_at: None }, stay: FIRST_STAY }
    }

    pub(super) fn current(&self) -> Protocol {
        if matches!(self.phase, Phase::Configured { .. }) { self.configured } else { Protocol::AtCommit }
    }

    /// A new session reads the WAL again anyway, so it ends a stay.
    pub(crate) fn for_new_session(&mut self, now: Instant) -> Protocol {
        if matches!(self.phase, Phase::Staying { .. }) {
            self.phase = Phase::Configured { returned_at: Some(now) };
        }
        self.current()
    }

    pub(super) fn fall_back(&mut self, now: Instant) {
        self.stay = match self.phase {
            Phase::Configured { returned_at: Some(at) } if now < at + LONGEST_STAY => {
                LONGEST_STAY.min(self.stay * STAY_FACTOR)
            }
            _ => FIRST_STAY,
        };
        self.phase = Phase::Rereading { until: Lsn(u64::MAX) };
    }

    /// Returns true if the relay must now return to streaming.
    pub(super) fn on_checked(
        &mut self,
        now: Instant,
        Positions { restart, read, wal_end }: Positions,
    ) -> bool {
        match self.phase {
            Phase::Configured { .. } => {}
            Phase::Rereading { until } if read < until.min(wal_end) => {
                self.phase = Phase::Rereading { until: until.min(wal_end) };
            }
            Phase::Rereading { .. } => self.phase = Phase::Staying { since: now },
            Phase::Staying { since } => {
                let is_cheap = wal_end.0.saturating_sub(restart.0) <= CHEAP_WAL_BYTES;
                if now >= since + if is_cheap { self.stay } else { LONGEST_STAY } {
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
        choice.fall_back(*now);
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
        choice.fall_back(now);
        for (read, expected) in [(8, Protocol::AtCommit), (9, STREAMING)] {
            assert!(!choice.on_checked(now, Positions { restart: Lsn(0), read: Lsn(read), wal_end: Lsn(9) }));
            assert_eq!(choice.for_new_session(now), expected);
        }
    }

    #[test]
    fn an_expensive_return_is_postponed_but_not_for_ever() {
        for (cheap_from, expected) in [(30, 30), (5000, 600)] {
            let (mut choice, mut now) = (ProtocolChoice::new(STREAMING), Instant::now());
            let at = |second| [u64::from(second >= cheap_from) << 30, 1 << 30, 1 << 30];
            assert_eq!(seconds_away(&mut choice, &mut now, at), expected);
        }
    }
}
