//! The configurations in which the conformance suite runs a loop.
//!
//! By default the modes are spread over the six loops, differently for each scenario. No mode sets `retry_for` or the
//! prefetch. `CONFORMANCE_MODE`, such as `batches` or `workers-pgbouncer`, runs every loop in one mode
//! instead. A scenario that is about a particular setting overrides it. The weekly tier repeats the other scenarios in
//! the [complement](Mode::complement) of their modes.

use anyhow::{Result, bail};

use crate::adapters::Adapter;

/// Which of a loop's drivers runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Variant {
    /// The library opens its own connections.
    Plain,
    /// The same, with the library of the latest release.
    Released,
    /// An ORM supplies the connections. This driver's handler only calls `handle`.
    Adapter(Adapter),
    /// The Rust loop takes its connections from a pool of sqlx.
    Sqlx,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Mode {
    pub(crate) workers: usize,
    pub(crate) batch_size: usize,
    /// 0 selects the default of the library.
    pub(crate) prefetch: u16,
    /// Whether the loop reaches PostgreSQL through pgbouncer in transaction mode.
    pub(crate) pooled: bool,
    pub(crate) variant: Variant,
}

impl Mode {
    pub(crate) const SINGLE: Self =
        Self { workers: 1, batch_size: 1, prefetch: 0, pooled: false, variant: Variant::Plain };
    pub(crate) const WORKERS: Self = Self { workers: 8, ..Self::SINGLE };
    pub(crate) const BATCHES: Self = Self { workers: 2, batch_size: 10, ..Self::SINGLE };

    /// The mode of one loop in one scenario, which is the same in every run.
    pub(crate) fn choose(scenario: &str, loop_number: usize) -> Result<Self> {
        if let Ok(name) = std::env::var("CONFORMANCE_MODE") {
            return Self::parse(&name);
        }
        let seed: usize = scenario.bytes().map(usize::from).sum();
        let turn = (seed + loop_number) % 6;
        let base = [Self::SINGLE, Self::WORKERS, Self::BATCHES][turn % 3];
        Ok(Self { pooled: turn >= 3, ..base })
    }

    /// The mode that differs in the pooler, and has the next configuration of workers.
    pub(crate) fn complement(self) -> Self {
        let base = match (self.workers, self.batch_size) {
            (1, _) => Self::WORKERS,
            (_, 1) => Self::BATCHES,
            _ => Self::SINGLE,
        };
        Self { pooled: !self.pooled, ..base }
    }

    fn parse(name: &str) -> Result<Self> {
        Ok(match name.rsplit_once('-').unwrap_or(("", name)) {
            ("", "single") => Self::SINGLE,
            ("", "workers") => Self::WORKERS,
            ("", "batches") => Self::BATCHES,
            (base, "pgbouncer") => Self { pooled: true, ..Self::parse(base)? },
            _ => bail!("CONFORMANCE_MODE must be single, workers or batches, and can end in -pgbouncer"),
        })
    }
}
