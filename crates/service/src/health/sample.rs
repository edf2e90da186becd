//! Sample figures for tests of the status endpoints.

use std::time::Duration;

use postrider_relay::{Broker, Counters, Lsn, Reason, Snapshot};

use super::{Scheduled, SlotFigures, Spilled, Waiting};

/// The state machine of a busy relay.
pub fn relay() -> Snapshot {
    let mut counters = Counters { published: 1_234_567, ..Counters::default() };
    counters.retried.insert(Reason::Nacked, 3210);
    counters.retried.insert(Reason::Unrouted, 12);
    Snapshot {
        broker: Broker::Down,
        in_flight_events: 1024,
        in_flight_bytes: 1_300_000,
        aggregates: 4,
        held_events: 0,
        hold: None,
        quarantine_away: false,
        quarantine_events: 14,
        parked_aggregates: 2,
        bad_routes: 0,
        memory_bytes: 1300,
        oldest: Some(Duration::from_secs(83)),
        lag: Some(Duration::from_mins(192)),
        unreported_events: 6,
        reached: None,
        reported: None,
        windows: 0,
        strays: 0,
        saturated: false,
        draining: false,
        counters,
    }
}

/// A slot that is somewhat behind.
pub fn slot() -> SlotFigures {
    SlotFigures {
        wal_lsn: Lsn(9_000_000),
        confirmed_flush_lsn: Some(Lsn(8_000_000)),
        restart_lsn: Some(Lsn(6_000_000)),
        safe_bytes: None,
        gaps: 0,
        unread_tables: Vec::new(),
        wal_status: Some("reserved".to_owned()),
    }
}

/// Some spilled and scheduled events.
pub fn waiting() -> Waiting {
    let spilled = Spilled {
        events: 20_000,
        bytes: 8 << 20,
        aggregates: 3,
        oldest_s: Some(67.0),
        limit_bytes: 1 << 30,
        ..Spilled::default()
    };
    Waiting { spilled, scheduled: Scheduled { events: 1500, late_s: 2.5 } }
}
