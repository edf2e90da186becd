//! The rate and duration of a latency measurement.

use std::time::Duration;

/// Samples from this initial period are discarded.
pub(super) const WARM_UP: Duration = Duration::from_secs(1);

/// A constant-rate workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Steady {
    /// Events per second.
    pub(super) rate: u32,
    /// The duration after the warm-up.
    pub(super) seconds: u32,
    /// If set, a machine that cannot sustain the rate keeps writing until all events are written.
    pub(super) allow_overrun: bool,
}

impl Steady {
    /// The total number of events, including the warm-up.
    pub(super) fn events(self) -> u32 {
        let seconds = Duration::from_secs(self.seconds.into()) + WARM_UP;
        self.rate * u32::try_from(seconds.as_secs()).expect("less than a century")
    }
}
