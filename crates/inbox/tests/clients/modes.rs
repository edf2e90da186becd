//! The configurations in which the conformance suite runs a loop.
//!
//! By default the six modes are spread over the six loops, differently for each scenario. `CONFORMANCE_MODE`, such as
//! `batches` or `workers-pgbouncer`, runs every loop in one mode instead. A scenario that is about a particular
//! setting overrides it.

use anyhow::{Context as _, Result};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Mode {
    pub(crate) workers: usize,
    pub(crate) batch_size: usize,
    pub(crate) prefetch: u16,
    /// Whether the loop reaches PostgreSQL through pgbouncer in transaction mode.
    pub(crate) pooled: bool,
}

impl Mode {
    pub(crate) const SINGLE: Self = Self { workers: 1, batch_size: 1, prefetch: 1, pooled: false };
    pub(crate) const WORKERS: Self = Self { workers: 8, prefetch: 32, ..Self::SINGLE };
    pub(crate) const BATCHES: Self = Self { workers: 2, batch_size: 10, prefetch: 32, pooled: false };

    const ALL: [(&str, Self); 6] = [
        ("single", Self::SINGLE),
        ("workers", Self::WORKERS),
        ("batches", Self::BATCHES),
        ("single-pgbouncer", Self { pooled: true, ..Self::SINGLE }),
        ("workers-pgbouncer", Self { pooled: true, ..Self::WORKERS }),
        ("batches-pgbouncer", Self { pooled: true, ..Self::BATCHES }),
    ];

    /// The mode of one loop in one scenario, which is the same in every run.
    pub(crate) fn choose(scenario: &str, loop_number: usize) -> Result<Self> {
        let Ok(wanted) = std::env::var("CONFORMANCE_MODE") else {
            let turn: usize = scenario.bytes().map(usize::from).sum();
            return Ok(Self::ALL[(turn + loop_number) % Self::ALL.len()].1);
        };
        let found = Self::ALL.into_iter().find_map(|(name, mode)| (name == wanted).then_some(mode));
        found
            .with_context(|| format!("CONFORMANCE_MODE must be one of {:?}", Self::ALL.map(|(name, _)| name)))
    }
}
