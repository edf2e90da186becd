//! A caller that still uses `poll`, effects and jobs.

#![expect(deprecated, reason = "tests the deprecated protocol")]

use std::time::Duration;

use postrider_relay::quarantine::{Job, JobResult, NewRow, PositionPage, RowToRetry};
use postrider_relay::{CheckOutcome, Effect, Now, PublishResult, Reason, Relay, Verdict, WindowEnd};

use super::env::{READY, events};
use crate::settings::settings;
use crate::wal::{Command, Event, SCHEDULED, Wal, Walsender};

/// A table that keeps its rows in a list, and releases all of them for any operator's request.
#[derive(Default)]
struct Table {
    parked: Vec<NewRow>,
    released: Vec<NewRow>,
    automatic_rounds: usize,
    delivered: usize,
}

impl Table {
    fn perform(&mut self, job: &Job) -> JobResult {
        match job {
            Job::Open { .. } => {
                let page = PositionPage { positions: Vec::new(), complete: true };
                JobResult::Opened { parked: Vec::new(), undelivered: 0, released: false, page }
            }
            Job::Store(rows) => {
                self.parked.extend_from_slice(rows);
                JobResult::Stored { new: rows.len() as u64 }
            }
            Job::Release(request) => {
                if request.is_automatic() {
                    self.automatic_rounds += 1;
                } else {
                    self.released.append(&mut self.parked);
                }
                JobResult::Released { rows: self.released.len() as u64, aggregates: Vec::new() }
            }
            Job::Page { .. } => {
                let rows =
                    self.released.drain(..).map(|NewRow { position, scope, committed_us, draft, .. }| {
                        RowToRetry { position, scope, aggregate: None, committed_us, draft, fault: None }
                    });
                JobResult::Page { rows: rows.collect(), more: false }
            }
            Job::Delivered(positions) => {
                self.delivered += positions.len();
                JobResult::Delivered { rows: positions.len() as u64, free: Vec::new() }
            }
            Job::Prune { .. } => JobResult::Pruned { rows: 0, requests: 0, next: None },
            other => panic!("unexpected {other:?}"),
        }
    }
}

#[test]
fn events_are_published_quarantined_retried_and_acknowledged() {
    let (mut wal, mut table) = (Wal::new(), Table::default());
    let (mut walsender, mut now) = (Walsender::start(&wal), Now { mono: Duration::ZERO, unix_us: 0 });
    let mut relay = Relay::new(settings(1));
    relay.set_auto_retry(true);
    relay.on_session_start(now);
    relay.on_broker_state(now, READY);
    wal.commit([1, SCHEDULED].map(|aggregate| Some(Event { aggregate, seq: 1, poison: false })).into());
    let (mut published, mut reported) = (Vec::new(), 0);
    for second in 0..60 {
        now.mono += Duration::from_secs(1);
        if second == 30 {
            // Jobs cannot schedule an event, so it has been quarantined.
            let [NewRow { reason: Reason::Scheduled, position, .. }] = table.parked[..] else {
                panic!("{:?}", table.parked)
            };
            assert_eq!((&published[..], relay.snapshot(now).quarantine_events), (&[(1, 1)][..], 1));
            wal.commit_with(Vec::new(), Some(Command::new(1, "retry", &[position])));
        }
        while relay.accepting()
            && let Some(frame) = walsender.next(&wal)
        {
            relay.on_frame(now, frame).unwrap();
        }
        while let Some(effect) = relay.poll(now) {
            match effect {
                Effect::Quarantine(id, job) => relay.on_job_result(now, id, Some(table.perform(&job))),
                Effect::Publish(window) => {
                    assert_eq!(relay.predecessor(window.id), None);
                    published.extend(events(&window));
                    let (verdicts, end) =
                        (vec![Verdict::Confirmed; window.messages.len()], WindowEnd::Complete);
                    relay.on_publish_result(
                        now,
                        &PublishResult { window: window.id, verdicts, end, took: Duration::ZERO },
                    );
                }
                Effect::Check(id) => relay.on_slot_check(now, id, CheckOutcome::Sound),
                Effect::Report(watermark) => reported = watermark.lsn().0,
                _ => {}
            }
        }
    }
    assert_eq!(published, [(1, 1), (SCHEDULED, 1)]);
    assert_eq!((reported, table.delivered, relay.snapshot(now).quarantine_events), (wal.end, 1, 0));
    assert!(table.automatic_rounds > 0);
}
