//! The relay's settings in the simulation.

use std::time::Duration;

use postrider_relay::{Backoff, ExtraRoute, MappingSettings, QuarantineScope, Settings, Unrouted};

use crate::waiting::ROW_BYTES;
use crate::wal::{Event, route};

/// The exchange of the extra route that some runs use.
pub(crate) const COPIES: &str = "copies";

/// The routes that need no queue in some runs.
const OPTIONAL_ROUTES: [u32; 2] = [1, 3];

pub(crate) const LANES: usize = 3;
pub(crate) const EXTRA_LANES: usize = 1;

pub(crate) fn settings(seed: u64) -> Settings {
    let first = Duration::from_millis(100);
    Settings {
        mapping: MappingSettings::default(),
        lanes: LANES,
        extra_lanes: 0,
        window_events: 4,
        events_per_key: 1,
        in_flight_events: 40,
        in_flight_bytes: 1 << 20,
        spill_bytes: 0,
        events_per_second: 0,
        slot: "postrider".to_owned(),
        attempts: 12,
        scope: QuarantineScope::Key,
        unrouted: Unrouted::Key,
        optional_keys: Vec::new(),
        burst_events: 50,
        auto_retry: false,
        retention: Some(Duration::from_secs(3600)),
        backoff: Backoff { first, max: Duration::from_secs(30), jitter: 0.2 },
        report_every: Duration::from_millis(50),
        tracing: false,
        seed,
    }
}

/// Random settings for one run.
pub(crate) fn seeded(random: &mut fastrand::Rng) -> Settings {
    let scopes = [QuarantineScope::Key, QuarantineScope::Key, QuarantineScope::Event, QuarantineScope::Halt];
    let discarding = if random.bool() { Unrouted::Accept } else { Unrouted::Drop };
    let unrouted = [Unrouted::Key, Unrouted::Key, Unrouted::Event, discarding];
    let further = if random.u32(..4) == 0 { vec![copies()] } else { Vec::new() };
    let mut settings = Settings {
        mapping: MappingSettings { further, ..MappingSettings::default() },
        extra_lanes: EXTRA_LANES,
        window_events: random.usize(1..8),
        scope: scopes[random.usize(..scopes.len())],
        unrouted: unrouted[random.usize(..unrouted.len())],
        burst_events: [0, 1, 3, 50][random.usize(..4)],
        attempts: random.u32(1..5),
        in_flight_events: [5, 10, 40][random.usize(..3)],
        in_flight_bytes: [8 << 10, 1 << 20, 1 << 20][random.usize(..3)],
        spill_bytes: [0, 10, 10_000, 10_000][random.usize(..4)] * ROW_BYTES,
        auto_retry: random.bool(),
        events_per_second: [0, 0, 0, 300][random.usize(..4)],
        backoff: Backoff {
            max: Duration::from_secs([2, 2, 5, 30][random.usize(..4)]),
            ..settings(0).backoff
        },
        ..settings(random.u64(..))
    };
    if settings.seed.is_multiple_of(3) {
        settings.optional_keys = OPTIONAL_ROUTES.map(|route| format!("*.placed{route}")).into();
    }
    settings
}

/// Whether the event's routing key needs no queue.
pub(crate) fn is_optional(settings: &Settings, event: Event) -> bool {
    !settings.optional_keys.is_empty() && OPTIONAL_ROUTES.contains(&route(event))
}

/// An extra route that matches every event.
pub(crate) fn copies() -> ExtraRoute {
    let exchange = COPIES.parse().expect("a name is a template");
    let mapping = MappingSettings { exchange, ..MappingSettings::default() };
    ExtraRoute { events: Vec::new(), instead: false, mapping }
}
