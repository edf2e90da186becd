//! What the scheduler and the quarantine share: the settings, the acknowledgement tracker, buffer usage and
//! telemetry. The relay owns this state and lends it to them for the duration of a call.

mod backoff;
mod replays;
mod settings;
mod telemetry;

use std::time::Duration;

use crate::ack::AckTracker;
use crate::marking::SentRow;
use telemetry::Telemetry;

pub use backoff::Backoff;
pub use replays::ReplayProgress;
pub(crate) use replays::Replays;
pub use settings::{QuarantineScope, Settings, Unrouted};
pub use telemetry::{
    Counters, Delivered, EventSummary, HoldCause, Notice, Outcome, OutcomeKind, StuckEvent, TracedEvent,
};
pub(crate) use telemetry::{Record, StuckEvents};

/// The current time, supplied by the caller.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Monotonic time since an arbitrary origin.
    pub mono: Duration,
    /// Microseconds since the Unix epoch.
    pub unix_us: i64,
}

impl Now {
    /// Wall-clock time elapsed since `unix_us`, or zero if that is in the future.
    pub(crate) fn since(self, unix_us: i64) -> Duration {
        Duration::from_micros(u64::try_from(self.unix_us.saturating_sub(unix_us)).unwrap_or(0))
    }
}

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) settings: Settings,
    pub(crate) acks: AckTracker,
    pub(crate) buffer: BufferUsage,
    pub(crate) replays: Replays,
    pub(crate) telemetry: Telemetry,
    /// Sent rows that the caller has not taken yet.
    pub(crate) sent_rows: Vec<SentRow>,
    random: fastrand::Rng,
}

impl Context {
    pub(crate) fn new(settings: Settings) -> Self {
        let (acks, buffer, replays, telemetry, sent_rows) = Default::default();
        let random = fastrand::Rng::with_seed(settings.seed);
        Self { settings, acks, buffer, replays, telemetry, sent_rows, random }
    }

    /// Whether the buffer has reached three quarters of a limit. The rest leaves time to make room before reading
    /// has to pause.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let nearly = |limit: usize| limit - limit / 4;
        self.buffer.events >= nearly(self.settings.in_flight_events)
            || self.buffer.bytes >= nearly(self.settings.in_flight_bytes)
    }

    /// The jittered delay after `failures` consecutive failures.
    pub(crate) fn backoff(&mut self, failures: u32) -> Duration {
        self.settings.backoff.wait(failures, &mut self.random)
    }
}

/// The outstanding events and requests that count against the in-flight limits.
#[derive(Debug, Default)]
pub(crate) struct BufferUsage {
    pub(crate) events: usize,
    pub(crate) bytes: usize,
    /// When an event last completed or the buffer last had room.
    pub(crate) last_progress: Duration,
}

impl BufferUsage {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.events += 1;
        self.bytes += bytes;
    }

    pub(crate) fn remove(&mut self, bytes: usize) {
        self.events -= 1;
        self.bytes -= bytes;
    }
}
