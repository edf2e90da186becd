//! Deprecated aliases for renamed items.

use std::sync::Arc;

use super::{Connect, Consumer, ConsumerMetrics, Handle};

/// The former name of [`ConsumerMetrics`].
#[deprecated(note = "renamed to `ConsumerMetrics`")]
pub type Tally = ConsumerMetrics;

impl<C: Connect, H: Handle> Consumer<C, H> {
    /// The former name of [`metrics`](Self::metrics).
    #[deprecated(note = "renamed to `metrics`")]
    pub fn tally(&self) -> Arc<ConsumerMetrics> {
        self.metrics()
    }
}
