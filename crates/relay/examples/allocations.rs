//! Counts the state machine's allocations per event, from the row to the confirm. It also shows how to drive [`Relay`].
//!
//! `cargo run --release -p postrider-relay --example allocations`

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use postrider_relay::quarantine::PositionPage;
use postrider_relay::quarantine::task::{RowCounts, Task, TaskOutput, TaskResult};
use postrider_relay::{
    Backoff, Broker, BrokerLimits, CheckOutcome, Frame, Lsn, MappingSettings, Now, Output, PublishResult,
    QuarantineScope, Relay, Settings, Unrouted, Verdict, WindowEnd,
};

/// The number of events in the warm-up and in each measurement.
const EVENTS: u64 = 100_000;
const AGGREGATES: u64 = 10_000;

fn main() {
    let mut relay = Relay::new(settings());
    relay.on_session_start(now(0));
    relay.on_broker_state(now(0), Broker::Ready(BrokerLimits { frame_max: 131_072 }));
    run_outputs(&mut relay, 0);
    relay.on_frame(now(0), Frame::Change(relation())).expect("the table is described");
    let rows: Vec<Bytes> = (0..AGGREGATES).map(row).collect();
    relay_events(&mut relay, &rows, 0);
    report("", || relay_events(&mut relay, &rows, EVENTS));
    relay.report_outcomes(true);
    report(" with outcomes enabled", || relay_events(&mut relay, &rows, 2 * EVENTS));
}

fn report(when: &str, relay_events: impl FnOnce()) {
    let counted = allocation_counter::measure(relay_events);
    #[expect(clippy::cast_precision_loss, reason = "the counts are small")]
    let (count, bytes) =
        (counted.count_total as f64 / EVENTS as f64, counted.bytes_total as f64 / EVENTS as f64);
    println!("{count:.1} allocations per event, {bytes:.0} bytes{when}");
}

/// Feeds single-row transactions to the relay and publishes them in windows of 128.
fn relay_events(relay: &mut Relay, rows: &[Bytes], from: u64) {
    for number in from..from + EVENTS {
        let (lsn, at) = (Lsn((number + 1) * 100), now(number));
        let row = &rows[usize::try_from(number % AGGREGATES).expect("an index")];
        let frames = [
            Frame::Begin { commit_lsn: lsn, committed_us: 0 },
            Frame::Change(row.clone()),
            Frame::Commit { commit_lsn: lsn, end_lsn: Lsn(lsn.0 + 1) },
        ];
        for frame in frames {
            relay.on_frame(at, frame).expect("the stream is in order");
        }
        if number % 128 == 127 {
            run_outputs(relay, number);
        }
    }
    run_outputs(relay, from + EVENTS);
}

/// Executes all outputs, acting as a broker that confirms everything.
fn run_outputs(relay: &mut Relay, number: u64) {
    let at = now(number);
    while let Some(output) = relay.next_output(at) {
        match output {
            Output::Publish(window) => {
                let verdicts = vec![Verdict::Confirmed; window.messages.len()];
                let answer = PublishResult {
                    window: window.id,
                    verdicts,
                    end: WindowEnd::Complete,
                    took: Duration::ZERO,
                };
                relay.on_publish_result(at, &answer);
            }
            Output::Task(id, task) => {
                let result =
                    TaskResult { output: task_output(&task), change: RowCounts::default(), last_decision: 0 };
                relay.on_task_result(at, id, Some(result));
            }
            Output::Check(id) => relay.on_slot_check(at, id, CheckOutcome::Sound),
            _ => {}
        }
    }
}

fn task_output(task: &Task) -> TaskOutput {
    match task {
        Task::Open { .. } => {
            let page = PositionPage { positions: Vec::new(), complete: true };
            TaskOutput::Opened {
                parked: Vec::new(),
                discarded: Vec::new(),
                erased: Box::default(),
                undelivered: 0,
                released: false,
                page,
            }
        }
        Task::Prune { .. } => TaskOutput::Pruned { rows: 0, requests: 0, next: None },
        Task::Survey(_) => TaskOutput::Surveyed(Box::default()),
        other => panic!("nothing is undeliverable: {other:?}"),
    }
}

fn now(number: u64) -> Now {
    Now { mono: Duration::from_micros(number * 40), unix_us: 0 }
}

const COLUMNS: [(&str, u32); 9] = [
    ("id", 2950),
    ("aggregate_type", 25),
    ("aggregate_id", 25),
    ("event_type", 25),
    ("event_version", 23),
    ("payload", 114),
    ("headers", 3802),
    ("occurred_at", 1184),
    ("aggregate_seq", 20),
];

fn relation() -> Bytes {
    let mut out = BytesMut::from(&b"R\0\0\0\x07postrider\0outbox\0d"[..]);
    out.put_u16(u16::try_from(COLUMNS.len()).expect("few columns"));
    for (name, kind) in COLUMNS {
        out.put_u8(0);
        out.put_slice(name.as_bytes());
        out.put_u8(0);
        out.put_u32(kind);
        out.put_i32(-1);
    }
    out.freeze()
}

fn row(number: u64) -> Bytes {
    let payload = format!("{{\"number\": {number}, \"text\": \"{}\"}}", "x".repeat(270));
    let cells = [
        format!("00000000-0000-0000-0000-{number:012}"),
        "order".to_owned(),
        number.to_string(),
        "placed".to_owned(),
        "1".to_owned(),
        payload,
        String::new(),
        "2026-01-01 00:00:00.123456+00".to_owned(),
        "1".to_owned(),
    ];
    let mut out = BytesMut::from(&b"I\0\0\0\x07N"[..]);
    out.put_u16(u16::try_from(cells.len()).expect("few columns"));
    for cell in cells {
        if cell.is_empty() {
            out.put_u8(b'n');
            continue;
        }
        out.put_u8(b't');
        out.put_u32(u32::try_from(cell.len()).expect("a short text"));
        out.put_slice(cell.as_bytes());
    }
    out.freeze()
}

/// The default configuration.
fn settings() -> Settings {
    Settings {
        mapping: MappingSettings::default(),
        lanes: 8,
        extra_lanes: 0,
        window_events: 128,
        events_per_key: 1,
        in_flight_events: 16_384,
        in_flight_bytes: 64 << 20,
        spill_bytes: 0,
        events_per_second: 0,
        slot: "postrider".to_owned(),
        backoff: Backoff { first: Duration::from_millis(100), max: Duration::from_secs(30), jitter: 0.2 },
        attempts: 12,
        scope: QuarantineScope::Key,
        unrouted: Unrouted::Key,
        optional_keys: Vec::new(),
        burst_events: 50,
        auto_retry: false,
        retention: None,
        report_every: Duration::from_secs(1),
        tracing: false,
        seed: 1,
    }
}
