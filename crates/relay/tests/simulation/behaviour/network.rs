//! Throughput and latency in virtual time, with a broker that has a fixed capacity and a round-trip time.

use std::collections::VecDeque;
use std::time::Duration;

use postrider_relay::{PublishResult, Verdict, Window, WindowEnd};

use super::env::{TestEnv, events};

const MS: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug)]
struct Network {
    round_trip: Duration,
    /// The broker's capacity in events per second.
    capacity: u32,
    extra_lanes: usize,
    events_per_key: usize,
}

const DISTANT: Network =
    Network { round_trip: Duration::from_millis(20), capacity: 80_000, extra_lanes: 24, events_per_key: 1 };

#[derive(Default)]
struct Run {
    /// The aggregate, commit time and confirm time of each event, in the order of the confirms.
    confirms: Vec<(u32, Duration, Duration)>,
    most_unconfirmed: usize,
}

impl Network {
    /// Delivers events that are given as commit time and aggregate.
    fn run(self, commits: &[(Duration, u32)]) -> Run {
        let mut env = TestEnv::new(|settings| {
            settings.extra_lanes = self.extra_lanes;
            (settings.events_per_key, settings.in_flight_bytes) = (self.events_per_key, 64 << 20);
        });
        let (start, mut broker_free_at) = (env.now, env.now);
        let mut unread = (0..).zip(commits).peekable();
        let mut in_flight: VecDeque<(Duration, Duration, Window)> = VecDeque::new();
        let mut run = Run::default();
        while run.confirms.len() < commits.len() {
            while env.relay.accepting()
                && let Some((seq, (_, aggregate))) = unread.next_if(|(_, (at, _))| start + *at <= env.now)
            {
                env.commit(*aggregate, seq);
            }
            for window in env.windows() {
                let work = Duration::from_secs(window.messages.len() as u64) / self.capacity;
                broker_free_at = broker_free_at.max(env.now) + work;
                in_flight.push_back((broker_free_at + self.round_trip, env.now, window));
            }
            assert!(in_flight.len() <= 8 + self.extra_lanes, "more windows than lanes");
            let unconfirmed = in_flight.iter().map(|(.., window)| window.messages.len()).sum();
            run.most_unconfirmed = run.most_unconfirmed.max(unconfirmed);

            let commit = unread.peek().filter(|_| env.relay.accepting()).map(|(_, (at, _))| start + *at);
            let confirm = in_flight.front().map(|(due, ..)| *due);
            env.now =
                [commit, confirm, env.relay.deadline()].into_iter().flatten().min().unwrap().max(env.now);
            assert!(env.now < start + Duration::from_secs(600), "delivery has stopped");
            if confirm == Some(env.now) {
                let (due, sent, window) = in_flight.pop_front().unwrap();
                for (aggregate, seq) in events(&window) {
                    run.confirms.push((aggregate, start + commits[seq as usize].0, due));
                }
                let (verdicts, took) =
                    (vec![Verdict::Confirmed; window.messages.len()], due.saturating_sub(sent));
                let result = PublishResult { window: window.id, verdicts, end: WindowEnd::Complete, took };
                env.relay.on_publish_result(env.now(), &result);
            }
        }
        run
    }
}

impl Run {
    /// Events per second in the second half of the run.
    fn rate(&self) -> u128 {
        let half = &self.confirms[self.confirms.len() / 2..];
        half.len() as u128 * 1_000_000 / half[half.len() - 1].2.saturating_sub(half[0].2).as_micros()
    }

    /// The longest time from commit to confirm after the first result, ignoring aggregate 0.
    fn worst_latency(&self) -> Duration {
        let first_result = self.confirms[0].2;
        let counted = self.confirms.iter().filter(|(aggregate, at, _)| *aggregate > 0 && *at > first_result);
        counted.map(|(_, committed, confirmed)| confirmed.saturating_sub(*committed)).max().unwrap()
    }
}

fn backlog(events: u32, aggregates: u32) -> Vec<(Duration, u32)> {
    (0..events).map(|number| (Duration::ZERO, number % aggregates)).collect()
}

/// One second of events at random times, each of its own aggregate.
fn steady(rate: u32) -> Vec<(Duration, u32)> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut commits: Vec<_> =
        (1..=rate).map(|aggregate| (Duration::from_micros(random.u64(..1_000_000)), aggregate)).collect();
    commits.sort_unstable();
    commits
}

#[test]
fn extra_lanes_keep_a_distant_broker_busy() {
    let commits = backlog(30_000, 10_000);
    let (fixed, extra) = (Network { extra_lanes: 0, ..DISTANT }.run(&commits), DISTANT.run(&commits));
    assert!(fixed.rate() < 52_000 && extra.rate() > 78_000, "{} and {}", fixed.rate(), extra.rate());
    assert_eq!((fixed.most_unconfirmed, extra.most_unconfirmed), (1024, 4096));
}

#[test]
fn extra_lanes_add_no_unconfirmed_events_at_a_slow_broker() {
    let run = Network { capacity: 5000, ..DISTANT }.run(&backlog(10_000, 10_000));
    assert_eq!(run.most_unconfirmed, 1024);
}

#[test]
fn small_windows_do_not_wait_for_a_confirm() {
    for (rate, round_trip) in [(1000, 20 * MS), (10_000, 20 * MS), (1000, 100 * MS)] {
        let worst =
            |extra_lanes| Network { round_trip, extra_lanes, ..DISTANT }.run(&steady(rate)).worst_latency();
        let (fixed, extra) = (worst(0), worst(24));
        assert!(fixed > round_trip * 3 / 2, "{fixed:?} at {rate} events per second");
        assert!(extra < round_trip * 6 / 5, "{extra:?} at {rate} events per second");
    }
}

#[test]
fn a_busy_aggregate_does_not_delay_others_while_the_buffer_has_room() {
    for events_per_key in [1, 128, 1024, 10_000] {
        let network = Network { events_per_key, capacity: 1_000_000, ..DISTANT };
        let alone = network.run(&steady(1000)).worst_latency();
        let beside = network.run(&[backlog(12_000, 1), steady(1000)].concat()).worst_latency();
        assert!(beside < alone + 2 * MS, "{alone:?} became {beside:?} with {events_per_key} events per key");
    }
}

#[test]
fn one_aggregate_sends_events_per_key_in_each_round_trip() {
    for events_per_key in [64, 200, 1024] {
        let run = Network { events_per_key, ..DISTANT }.run(&backlog(20_000, 1));
        assert_eq!(run.most_unconfirmed, events_per_key);
        // At most 50 round trips fit into a second, less the broker's own time.
        assert!(run.rate() > 40 * events_per_key as u128, "{} with {events_per_key}", run.rate());
    }
}
