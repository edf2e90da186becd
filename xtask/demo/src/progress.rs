//! The demo's progress line and final summary.

use std::collections::{HashMap, VecDeque};
use std::io::{IsTerminal as _, Write as _, stdout};
use std::time::{Duration, Instant};

use testenv::consumer::Consumer;
use testenv::oracle::Verdict;
use xtask::digits::thousands;

/// The sliding window for rates and percentiles.
const WINDOW: Duration = Duration::from_secs(2);
/// The interval between progress lines when stdout is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(2);

/// Tracks the time from sending COMMIT to each event's first delivery.
#[derive(Default)]
pub(super) struct Latencies {
    commits: HashMap<String, Instant>,
    /// Deliveries that arrived before the writer reported their commit.
    early: HashMap<String, Instant>,
    committed: usize,
    seen: usize,
    recent: VecDeque<(Instant, Duration)>,
    all: Vec<Duration>,
}

impl Latencies {
    /// Records commit times.
    pub(super) fn commit(&mut self, commits: HashMap<String, Instant>) {
        self.committed += commits.len();
        for (id, at) in commits {
            match self.early.remove(&id) {
                Some(arrived) => self.add(at, arrived),
                None => _ = self.commits.insert(id, at),
            }
        }
    }

    /// Records the deliveries since the last call.
    pub(super) fn arrive(&mut self, consumer: &Consumer) {
        let deliveries = consumer.since(self.seen);
        self.seen += deliveries.len();
        for delivery in deliveries.iter().filter(|delivery| delivery.fault_marker().is_none()) {
            match self.commits.remove(delivery.message_id()) {
                Some(at) => self.add(at, delivery.arrived),
                None => _ = self.early.insert(delivery.message_id().to_owned(), delivery.arrived),
            }
        }
    }

    /// How many events are committed and have not arrived.
    pub(super) fn in_flight(&self) -> usize {
        self.commits.len()
    }

    fn add(&mut self, at: Instant, arrived: Instant) {
        let latency = arrived.saturating_duration_since(at);
        self.recent.push_back((arrived, latency));
        self.all.push(latency);
    }

    /// The latencies of the deliveries within the last [`WINDOW`].
    fn recent(&mut self) -> Vec<Duration> {
        let now = Instant::now();
        self.recent.retain(|(arrived, _)| now.duration_since(*arrived) < WINDOW);
        self.recent.iter().map(|(_, latency)| *latency).collect()
    }
}

/// Redraws one line on a terminal, or prints periodic lines otherwise.
pub(super) struct Screen {
    redraws: bool,
    last_line: Option<Instant>,
}

impl Screen {
    pub(super) fn new() -> Self {
        Self { redraws: stdout().is_terminal(), last_line: None }
    }

    /// Displays the current figures.
    pub(super) fn progress(&mut self, elapsed: Duration, latencies: &mut Latencies, lag: &str) {
        if !self.redraws && self.last_line.is_some_and(|last| last.elapsed() < LINE_EVERY) {
            return;
        }
        self.last_line = Some(Instant::now());
        let mut recent = latencies.recent();
        let window = usize::try_from(WINDOW.min(elapsed).as_millis()).unwrap_or(usize::MAX).max(1);
        let line = format!(
            "{:5.1} s  committed {:>7}  arriving {:>6}/s  in flight {:>5}  {lag}  p50 {}  p99 {}",
            elapsed.as_secs_f64(),
            thousands(latencies.committed),
            thousands(recent.len() * 1000 / window),
            thousands(latencies.in_flight()),
            milliseconds(percentile(&mut recent, 50)),
            milliseconds(percentile(&mut recent, 99)),
        );
        if self.redraws {
            print!("\r\x1b[K{line}");
            let _ = stdout().flush();
        } else {
            println!("{line}");
        }
    }

    /// Prints a line that is not overwritten.
    pub(super) fn print(&mut self, line: &str) {
        let start = if self.redraws { "\r\x1b[K" } else { "" };
        println!("{start}         {line}");
    }
}

/// Prints the final summary.
pub(super) fn table(verdict: &Verdict, latencies: &Latencies) {
    let mut all = latencies.all.clone();
    println!();
    for (name, count, what) in [
        ("committed", verdict.committed, "events, counted in PostgreSQL"),
        (
            "rolled back",
            usize::try_from(verdict.rolled_back).unwrap_or(usize::MAX),
            "with a transaction or a savepoint",
        ),
        ("delivered", verdict.delivered, "committed events that reached the consumer"),
        ("lost", verdict.lost.len(), ""),
        ("uncommitted", verdict.ghosts.len(), "delivered, never committed"),
        ("out of order", verdict.out_of_order.len(), "delivered after a later event of the same aggregate"),
        ("altered", verdict.altered.len(), "in body, aggregate or position"),
        ("duplicates", verdict.duplicates, "delivered, but not yet acknowledged when the relay was killed"),
    ] {
        println!("{}", format!("{name:<14}{:>9}   {what}", thousands(count)).trim_end());
    }
    if !verdict.forbidden.is_empty() {
        println!(
            "{:<14}{:>9}   of these had already been acknowledged",
            "",
            thousands(verdict.forbidden.len())
        );
    }
    let (p50, p99) = (percentile(&mut all, 50), percentile(&mut all, 99));
    let max = all.last().copied();
    println!(
        "\ncommit to delivery: p50 {}, p99 {}, longest {} (includes the relay's restart)",
        milliseconds(p50),
        milliseconds(p99),
        milliseconds(max)
    );
}

/// Sorts `values` and returns the nearest-rank percentile.
fn percentile(values: &mut [Duration], percent: usize) -> Option<Duration> {
    values.sort_unstable();
    let rank = (values.len() * percent).div_ceil(100);
    values.get(rank.checked_sub(1)?).copied()
}

fn milliseconds(duration: Option<Duration>) -> String {
    duration.map_or("-".to_owned(), |duration| format!("{:.1} ms", duration.as_secs_f64() * 1000.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_ranks() {
        let ms = |n| Duration::from_millis(n);
        let mut values: Vec<_> = (1..=200).rev().map(ms).collect();
        assert_eq!(percentile(&mut values, 50), Some(ms(100)));
        assert_eq!(percentile(&mut values, 99), Some(ms(198)));
        assert_eq!(percentile(&mut [ms(7)], 99), Some(ms(7)));
        assert_eq!(percentile(&mut [], 50), None);
    }
}
