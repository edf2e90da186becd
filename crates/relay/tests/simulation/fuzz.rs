//! Feeds mutated PostgreSQL recordings to the assembler, the decoder, the mapping and the whole state machine.
//!
//! Each seed produces one input. No input may cause a panic, an allocation sized by an untrusted length
//! field, or a skipped outbox row. `FUZZ_SEED=n` replays one seed. `FUZZ_SECONDS=n` runs for that long,
//! starting at `FUZZ_FROM`.

mod corpus;
mod harness;
mod mutation;
mod streamed;
mod wire;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use crate::env_number;
use corpus::Corpus;

/// How many inputs the ordinary test tries.
const INPUTS: u64 = 3000;

/// The memory that one input, which has at most a few hundred kilobytes, may need at its peak.
const PEAK_BYTES_MAX: u64 = 16 << 20;

#[test]
fn corrupted_streams_cause_no_panic_and_lose_no_row() {
    let corpus = Corpus::read();
    let only = env_number("FUZZ_SEED");
    let first = only.or_else(|| env_number("FUZZ_FROM")).unwrap_or(0);
    let seconds = env_number("FUZZ_SECONDS").map(Duration::from_secs);
    let began = now();
    let mut outcomes: BTreeMap<String, u64> = BTreeMap::new();
    let mut executions = 0;
    for seed in first.. {
        let enough = match (only, seconds) {
            (Some(_), _) => executions == 1,
            (None, Some(limit)) => now() - began >= limit,
            (None, None) => executions == INPUTS,
        };
        if enough {
            break;
        }
        let run = || {
            let input = mutation::input(&corpus, &mut fastrand::Rng::with_seed(seed));
            for outcome in harness::run(&corpus, &input) {
                *outcomes.entry(outcome).or_default() += 1;
            }
            if seed % 4 == 0 {
                let outcome = streamed::run(&corpus, &mut fastrand::Rng::with_seed(seed));
                *outcomes.entry(outcome.to_owned()).or_default() += 1;
            }
        };
        let result =
            std::panic::catch_unwind(AssertUnwindSafe(|| allocation_counter::measure(run).bytes_max));
        let Ok(peak) = result else { panic!("seed {seed} failed: replay it with FUZZ_SEED={seed}") };
        assert!(peak < PEAK_BYTES_MAX, "FUZZ_SEED={seed} allocated {peak} bytes");
        executions += 1;
    }
    for (outcome, count) in &outcomes {
        println!("{count:>10}  {outcome}");
    }
    println!("{executions} inputs from seed {first} on, {} distinct outcomes", outcomes.len());
    if only.is_none() {
        harness::assert_coverage(&outcomes);
        for outcome in streamed::OUTCOMES {
            assert!(outcomes.contains_key(outcome), "no input had the outcome {outcome:?}");
        }
    }
}

fn now() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "limits the test's duration")]
    Instant::now()
}
