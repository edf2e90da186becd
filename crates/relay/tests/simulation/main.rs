//! Tests of the whole state machine: scripted cases (`behaviour`), corrupted input (`fuzz`), and a
//! deterministic simulation of PostgreSQL and RabbitMQ with random faults.
//!
//! `SIMULATION_SEED=n cargo test guarantees_hold` replays one seed of the simulation. `SIMULATION_SEEDS=n` sets the
//! number of seeds in the weekly test.

mod behaviour;
mod broker;
mod faults;
mod fuzz;
mod operator;
mod oracle;
mod quarantine;
mod settings;
mod table;
mod waiting;
mod wal;
mod watcher;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

use world::World;

const QUICK_SEEDS: u64 = 400;
/// No test needs this many steps at one point in time. The limit turns an endless loop into a failure.
const ENDLESS: usize = 50_000;

fn env_number(name: &str) -> Option<u64> {
    #[expect(clippy::disallowed_methods, reason = "configures the test, not the state machine")]
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Simulates one seed and returns how often each fault happened.
fn simulate(seed: u64) -> BTreeMap<&'static str, u64> {
    let run = std::panic::catch_unwind(AssertUnwindSafe(|| World::new(seed).run()));
    run.unwrap_or_else(|_| panic!("seed {seed} failed: replay it with SIMULATION_SEED={seed}"))
}

/// Some seeds run twice, because a failing seed can be debugged only if it is reproducible.
#[test]
fn guarantees_hold_under_random_faults() {
    for seed in env_number("SIMULATION_SEED").map_or(0..QUICK_SEEDS, |seed| seed..seed + 1) {
        let counts = simulate(seed);
        if seed % 10 == 9 {
            assert_eq!(counts, simulate(seed), "seed {seed} is not deterministic");
        }
    }
}

#[cfg(feature = "all-tests")]
mod extended {
    use super::*;
    use crate::faults::FAULTS;

    const SEEDS: u64 = 4000;

    #[test]
    fn many_seeds_keep_the_guarantees_and_cover_every_fault() {
        let mut totals = BTreeMap::from_iter(FAULTS.map(|fault| (fault, 0)));
        for seed in 0..env_number("SIMULATION_SEEDS").unwrap_or(SEEDS) {
            let counts = simulate(seed);
            if seed < SEEDS / 2 {
                assert_eq!(counts, simulate(seed), "seed {seed} is not deterministic");
            }
            for (fault, count) in counts {
                *totals.get_mut(fault).expect("every fault is listed") += count;
            }
        }
        println!("simulation totals:");
        for (fault, count) in &totals {
            println!("{count:>10}  {fault}");
        }
        let missing: Vec<_> = totals.iter().filter(|(_, count)| **count == 0).collect();
        assert!(missing.is_empty(), "faults that never happened: {missing:?}");
    }
}
