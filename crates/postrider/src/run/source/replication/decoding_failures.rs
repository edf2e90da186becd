//! Counts the walsender's failures, in order to distinguish a transient fault from a slot that the server cannot decode.

use std::time::{Duration, Instant};

use postrider_relay::Lsn;

/// A recovery may replace a slot that the relay gives up. The relay therefore requires this many failures, and they must span
/// at least [`DURATION_MIN`].
const FAILURES_MIN: u32 = 3;
const DURATION_MIN: Duration = Duration::from_secs(5);
/// The count starts again after a longer pause between two failures. The limit is high because each attempt may have to read
/// much WAL before it fails.
const PAUSE_MAX: Duration = Duration::from_secs(1800);

/// The internal errors of the walsender since the delivered position last changed.
#[derive(Default)]
pub(super) struct DecodingFailures {
    /// The delivered position and the time when the first failure occurred.
    first: Option<(Lsn, Instant)>,
    latest: Option<Instant>,
    failures: u32,
}

impl DecodingFailures {
    /// Counts a failure at the delivered `position`, and returns whether the slot cannot continue.
    pub(super) fn count(&mut self, position: Lsn, now: Instant) -> bool {
        let is_repeated =
            self.latest.replace(now).is_some_and(|latest| now.duration_since(latest) <= PAUSE_MAX);
        match self.first {
            Some((first, since)) if first == position && is_repeated => {
                self.failures = self.failures.saturating_add(1);
                self.failures >= FAILURES_MIN && now.duration_since(since) >= DURATION_MIN
            }
            _ => {
                (self.first, self.failures) = (Some((position, now)), 1);
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_failures_at_one_position_give_the_slot_up() {
        for (case, failures, expected) in [
            ("they last", &[(7, 0), (7, 1), (7, 5)][..], true),
            ("they are brief", &[(7, 0), (7, 1), (7, 2), (7, 4)], false),
            ("they are few", &[(7, 0), (7, 60)], false),
            ("they are far apart", &[(7, 0), (7, 3600), (7, 7200)], false),
            ("delivery has advanced", &[(7, 0), (7, 1), (8, 5), (8, 9)], false),
        ] {
            let (mut counter, start) = (DecodingFailures::default(), Instant::now());
            let mut gives_up = false;
            for &(position, second) in failures {
                gives_up |= counter.count(Lsn(position), start + Duration::from_secs(second));
            }
            assert_eq!(gives_up, expected, "{case}");
        }
    }
}
