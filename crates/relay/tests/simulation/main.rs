//! Tests of the whole state machine: scripted cases (`behaviour`), corrupted input (`fuzz`), and a
//! deterministic simulation of PostgreSQL and RabbitMQ with random faults.
//!
//! `SIMULATION_SEED=n` replays one seed of the simulation, and `SIMULATION_SEEDS=n` sets the number of seeds.

mod behaviour;
mod broker;
mod faults;
mod fuzz;
mod oracle;
mod quarantine;
mod settings;
mod table;
mod wal;
mod watcher;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

use faults::FAULTS;
use world::World;

const SEEDS: u64 = 4000;

fn env_number(name: &str) -> Option<u64> {
    #[expect(clippy::disallowed_methods, reason = "configures the test, not the state machine")]
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

#[test]
fn guarantees_hold_under_random_faults() {
    let only = env_number("SIMULATION_SEED");
    let seeds = only.map_or(0..env_number("SIMULATION_SEEDS").unwrap_or(SEEDS), |seed| seed..seed + 1);
    let mut totals = BTreeMap::from_iter(FAULTS.map(|fault| (fault, 0u64)));
    for seed in seeds {
        let run = std::panic::catch_unwind(AssertUnwindSafe(|| World::new(seed).run()));
        let Ok(counts) = run else { panic!("seed {seed} failed: replay it with SIMULATION_SEED={seed}") };
        for (fault, count) in counts {
            *totals.get_mut(fault).expect("every fault is listed") += count;
        }
    }
    println!("simulation totals:");
    for (fault, count) in &totals {
        println!("{count:>10}  {fault}");
    }
    if only.is_none() {
        let missing: Vec<_> = totals.iter().filter(|(_, count)| **count == 0).collect();
        assert!(missing.is_empty(), "faults that never happened: {missing:?}");
    }
}

/// A failing seed can be debugged only if it is reproducible.
#[test]
fn the_simulation_is_deterministic() {
    for seed in 0..env_number("SIMULATION_SEEDS").unwrap_or(SEEDS) / 2 {
        assert_eq!(World::new(seed).run(), World::new(seed).run(), "seed {seed}");
    }
}
