//! Calls `postrider.poll` periodically, and decides up to which number it is safe to read.
//!
//! A transaction takes its numbers shortly before it becomes visible. When a round sees the number N, the
//! transactions that are committing at that moment may still hold lower ones. N is safe once they have all ended.
//! There is no timeout, because passing a number too early would lose its event.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::error::Error;
use crate::preflight::own_tables::check_own_tables;
use crate::source::polling::lease::{Lease, ROUNDS_PER_LEASE};
use crate::sql::quote::{comma_list, text_array};

/// The first pause before looking at the awaited writers again. Most commits finish within it.
const RECHECK_MIN: Duration = Duration::from_millis(2);
/// How often the properties of the tables are checked.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// An event is often followed by more, so rounds are this frequent for [`BUSY_PERIOD`] after one.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
const BUSY_PERIOD: Duration = Duration::from_secs(2);
/// Rounds take at most a third of the time, so that polling slows down when the server does.
const INTERVAL_PER_ROUND: u32 = 3;

#[derive(Clone, Copy)]
pub(super) struct Acknowledged {
    pub(super) below: i64,
    /// The next round releases the lease.
    pub(super) is_final: bool,
}

/// The result of `postrider.poll`.
#[derive(Deserialize)]
struct Round {
    /// The highest visible number.
    seen: i64,
    /// The transactions that may hold a lower number: a description for each virtual transaction ID.
    writers: BTreeMap<String, String>,
    /// Whether one of the awaited writers is still open.
    blocked: bool,
}

/// How far the reader may read.
pub(super) struct Horizon {
    pub(super) safe: i64,
    /// An earlier round whose transactions must end before the reader can advance, and its time.
    waiting: Option<(Round, Instant)>,
}

impl Horizon {
    pub(super) fn new(safe: i64) -> Self {
        Self { safe, waiting: None }
    }

    /// Applies a round. A recheck between two regular rounds does not start another wait, because a busy database
    /// always has writers and would be polled continuously.
    fn on_round(&mut self, round: Round, is_regular: bool) {
        if round.blocked {
            // A prepared transaction appears under a new ID after crash recovery, so the list must not become empty.
            if let Some((awaited, _)) = &mut self.waiting
                && awaited.writers.keys().any(|id| round.writers.contains_key(id))
            {
                awaited.writers.retain(|id, _| round.writers.contains_key(id));
            }
            return;
        }
        if let Some((awaited, _)) = self.waiting.take() {
            self.safe = awaited.seen;
        }
        if round.writers.is_empty() {
            self.safe = round.seen;
        } else if is_regular && round.seen > self.safe {
            self.waiting = Some((round, Instant::now()));
        }
    }

    pub(super) fn blocked_by(&self, limit: Duration) -> Option<String> {
        let (round, _) = self.waiting.as_ref().filter(|(_, since)| since.elapsed() > limit)?;
        Some(comma_list(round.writers.values()))
    }

    /// The arguments `safe` and `awaited` of `postrider.poll`.
    fn arguments(&self) -> String {
        let awaited = self.waiting.iter().flat_map(|(round, _)| round.writers.keys());
        format!("{}, {}", self.safe, text_array(awaited))
    }
}

/// The time between the starts of two regular rounds.
fn spacing(interval: Duration, since_event: Option<Duration>, round_took: Duration) -> Duration {
    let is_busy = since_event.is_some_and(|since| since < BUSY_PERIOD);
    let wanted = if is_busy { interval.min(BUSY_INTERVAL) } else { interval };
    wanted.max(round_took * INTERVAL_PER_ROUND)
}

/// Runs rounds until one fails or the final acknowledgement is stored.
pub(super) async fn run(
    lease: Lease,
    interval: Duration,
    mut acknowledged: watch::Receiver<Acknowledged>,
    horizon: watch::Sender<Horizon>,
) -> Result<(), Error> {
    let longest = lease.duration / ROUNDS_PER_LEASE;
    let interval = interval.min(longest);
    let (mut highest, mut last_event) = (lease.confirmed - 1, None);
    let (mut next_regular, mut checked) = (Instant::now(), Instant::now());
    loop {
        if checked.elapsed() > CHECK_EVERY {
            check_own_tables(&lease.admin).await?;
            checked = Instant::now();
        }
        let started = Instant::now();
        let Acknowledged { below, is_final } = *acknowledged.borrow();
        let lease_ms = if is_final { 0 } else { lease.duration.as_millis() };
        let arguments = format!("'{lease_ms} ms', {below}, {}", horizon.borrow().arguments());
        let round: Round = lease.call("poll for events", "poll", &arguments).await?;
        if is_final {
            return Ok(());
        }
        if round.seen > highest {
            (highest, last_event) = (round.seen, Some(started));
        }
        let is_regular = started >= next_regular;
        if is_regular && !round.blocked {
            let since_event = last_event.map(|at| started - at);
            next_regular = started + spacing(interval, since_event, started.elapsed()).min(longest);
        }
        horizon.send_modify(|horizon| horizon.on_round(round, is_regular));
        let next = match &horizon.borrow().waiting {
            Some((_, since)) => Instant::now() + (since.elapsed() / 2).max(RECHECK_MIN).min(interval),
            None => next_regular,
        };
        // Only shutdown ends the pause early.
        let _ = timeout_at(next, acknowledged.wait_for(|acknowledged| acknowledged.is_final)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(seen: i64, writers: &[&str], blocked: bool) -> Round {
        Round { seen, writers: writers.iter().map(|&id| (id.to_owned(), id.to_owned())).collect(), blocked }
    }

    #[test]
    fn rounds_are_frequent_after_an_event_unless_they_are_slow() {
        let ms = Duration::from_millis;
        for (interval, since_event, took, expected) in [
            (100, None, 1, 100),
            (100, Some(1999), 1, 10),
            (100, Some(2000), 1, 100),
            (5, Some(0), 1, 5),
            (100, Some(0), 20, 60),
            (100, None, 50, 150),
        ] {
            assert_eq!(spacing(ms(interval), since_event.map(ms), ms(took)), ms(expected));
        }
    }

    #[test]
    fn a_number_is_safe_when_the_writers_of_its_round_have_ended() {
        let mut horizon = Horizon::new(0);
        for (round, is_regular, expected) in [
            (round(5, &["a", "b"], false), true, "0, array['a', 'b']"),
            (round(8, &["b", "c"], true), true, "0, array['b']"),
            (round(8, &["-1/7"], true), true, "0, array['b']"),
            (round(9, &["c"], false), true, "5, array['c']"),
            (round(12, &["d"], false), false, "9, array[]"),
            (round(14, &[], false), true, "14, array[]"),
        ] {
            horizon.on_round(round, is_regular);
            assert_eq!(horizon.arguments(), format!("{expected}::text[]"));
        }
    }
}
