//! Checks that the relay's figures agree with the simulated world.
//!
//! While faults occur, the relay may not know yet that an event is complete, so its figures only have to cover the events
//! that are certainly outstanding. Once it has settled, they must be exact.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postrider_relay::{Frame, Lsn, Position, RowKey, Snapshot, Watermark};

use super::World;
use crate::table::{Row, State};
use crate::wal::{Event, event};

/// What the relay has been told in its current session.
#[derive(Default)]
pub(super) struct Session {
    /// The events of the outbox that it has read, except those that are known to be complete.
    incomplete: BTreeMap<Position, Read>,
    positions: BTreeMap<Event, Position>,
    /// The events that were confirmed without having a row.
    pub(super) sent_from_memory: BTreeSet<Position>,
    /// The arrival time and the commit time of the last transaction.
    began: (Duration, i64),
    /// The transaction whose commit has not been read.
    pub(super) open: Option<Lsn>,
    /// An event of that transaction has been published.
    pub(super) is_open_published: bool,
    /// The end of the last transaction whose commit has been read.
    pub(super) committed: Option<Lsn>,
    pub(super) reported: Option<Lsn>,
}

struct Read {
    event: Event,
    began: Duration,
    committed_us: i64,
}

impl Session {
    pub(super) fn on_frame(&mut self, now: Duration, frame: &Frame, event: Option<(Position, Event)>) {
        match *frame {
            Frame::Begin { commit_lsn, committed_us } => {
                (self.began, self.open, self.is_open_published) =
                    ((now, committed_us), Some(commit_lsn), false);
            }
            Frame::Commit { end_lsn, .. } => (self.open, self.committed) = (None, Some(end_lsn)),
            _ => {}
        }
        if let Some((position, event)) = event {
            let (began, committed_us) = self.began;
            self.incomplete.insert(position, Read { event, began, committed_us });
            self.positions.insert(event, position);
        }
    }

    pub(super) fn has_incomplete_events(&self) -> bool {
        !self.incomplete.is_empty()
    }
}

impl World {
    pub(super) fn check_figures(&mut self) {
        let snapshot = self.relay.snapshot(self.now());
        assert_eq!(snapshot.broker, self.broker.state());
        assert_eq!((snapshot.windows, snapshot.strays), self.broker.windows(), "windows and strays");
        if self.walsender.is_none() {
            return;
        }
        assert_eq!(snapshot.quarantine_away, self.tasks.is_table_away(), "the quarantine's availability");
        assert_eq!(snapshot.reported.map(Watermark::lsn), self.session.reported);
        assert!(snapshot.reached >= snapshot.reported, "{snapshot:?}");
        assert!(snapshot.held_events <= snapshot.aggregates, "{snapshot:?}");
        assert!(snapshot.memory_bytes >= snapshot.in_flight_bytes, "{snapshot:?}");
        assert!(snapshot.in_flight_bytes >= 64 * snapshot.in_flight_events, "{snapshot:?}");
        let is_at_limit = self.relay.is_at_in_flight_limit();
        assert!(!is_at_limit || snapshot.in_flight_events > 0, "{snapshot:?}");
        assert!(!(self.relay.accepting() && (is_at_limit || snapshot.saturated)), "{snapshot:?}");
        self.check_outstanding_events(&snapshot);
    }

    fn check_outstanding_events(&mut self, snapshot: &Snapshot) {
        let (now, table) = (self.now(), &self.quarantine.table);
        let incomplete = &mut self.session.incomplete;
        incomplete.retain(|at, read| !self.oracle.is_complete(*at, read.event, table));
        assert!(snapshot.in_flight_events >= incomplete.len(), "{snapshot:?}");
        let Some(oldest) = incomplete.values().next() else { return };
        assert!(snapshot.oldest >= now.mono.checked_sub(oldest.began), "{snapshot:?}");
        let lag = Duration::from_micros((now.unix_us - oldest.committed_us).cast_unsigned());
        assert!(snapshot.lag >= Some(lag), "{snapshot:?}");

        // `verify` takes every other event below this position for complete.
        let Some((read, ids)) = self.relay.outstanding_ids(usize::MAX) else { return };
        let named: Vec<_> = ids.into_iter().map(event).collect();
        for (_, Read { event, .. }) in incomplete.iter().filter(|(at, _)| at.commit_lsn < read) {
            assert!(
                named.contains(&Event { poison: false, ..*event }),
                "{event:?} is not named as outstanding"
            );
        }
    }

    /// Checks that the relay names the rows of events that it has just sent from memory, so that they can be marked.
    pub(super) fn check_confirms(&mut self, confirmed: &[Event]) {
        assert!(confirmed.is_empty() || self.relay.has_routed());
        let sent = self.relay.take_sent_rows();
        for event in confirmed.iter().filter(|_| self.walsender.is_some()) {
            let Some(&position) = self.session.positions.get(event) else { continue };
            if self.quarantine.table.rows.contains_key(&position)
                || !self.session.incomplete.contains_key(&position)
            {
                continue;
            }
            self.session.incomplete.remove(&position);
            self.session.sent_from_memory.insert(position);
            let row = sent.iter().find(|row| row.position == position);
            let id = row.map(|row| serde_json::from_str::<RowKey>(&row.key).unwrap().key["id"].clone());
            assert_eq!(id, self.marks_rows.then(|| format!("{}:{}", event.aggregate, event.seq)));
        }
    }

    /// Checks the figures of a relay that has had nothing to do for a few seconds.
    pub(super) fn check_settled_figures(&self) {
        let (snapshot, waiting, table) =
            (self.relay.snapshot(self.now()), self.relay.waiting(), &self.quarantine.table);
        let aggregates = |is_counted: fn(&Row) -> bool| {
            let rows = table.rows.values().filter(|row| is_counted(row));
            rows.filter_map(Row::order_key).collect::<BTreeSet<_>>().len()
        };
        let counts = table.counts();
        assert_eq!(
            [
                snapshot.quarantine_events,
                waiting.spilled_events,
                waiting.spilled_bytes,
                waiting.scheduled_events
            ],
            [counts.quarantined, counts.spilled, counts.spilled_bytes, counts.scheduled]
                .map(i64::cast_unsigned),
            "quarantined, spilled, spilled bytes and scheduled"
        );
        // An aggregate whose unread events were discarded counts as parked until the stream brings that decision.
        if !self.wal.has_skipped_requests {
            assert_eq!(snapshot.parked_aggregates, aggregates(Row::is_undelivered), "parked aggregates");
        }
        assert_eq!(
            waiting.spilled_aggregates,
            aggregates(|row| row.state == State::Waiting),
            "spilled aggregates"
        );
        if snapshot.in_flight_events == 0 {
            let rest =
                (snapshot.in_flight_bytes, snapshot.aggregates, snapshot.unreported_events, snapshot.oldest);
            assert_eq!(rest, (0, 0, 0, None), "bytes, aggregates, unreported events and age");
            assert!(self.relay.caught_up() && !self.relay.drained());
            assert_eq!(self.relay.outstanding_ids(0), Some((Lsn(self.wal.end), Vec::new())));
        }
    }
}
