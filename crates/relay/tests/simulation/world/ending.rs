//! The three ways in which the main loop ends a session on purpose. None of them may repeat an event unnoticed.

use std::time::Duration;

use postrider_relay::quarantine::task::Task;
use postrider_relay::{Position, Window};

use super::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// A signal has arrived.
    Drain,
    /// A backfill is finished, and the stream takes over.
    Session,
    /// The stream has ended, for example for a switch of the source.
    CutOff,
}

impl World {
    pub(super) fn start_ending(&mut self) {
        if self.walsender.is_none() || self.ending.is_some() {
            return;
        }
        let ending =
            [Ending::Drain, Ending::Drain, Ending::Session, Ending::CutOff][self.faults.random.usize(..4)];
        self.ending = Some(ending);
        match ending {
            Ending::Drain => self.relay.drain(),
            Ending::Session => _ = self.relay.prepare_session_end(),
            Ending::CutOff => self.relay.on_stream_cut(),
        }
        // A relay whose stream is cut off also waits for failing routes.
        if ending != Ending::CutOff && self.wal.covered && self.faults.random.bool() {
            self.run_calmly_until(Duration::from_secs(10), "the clean end", |world| world.ending.is_none());
        }
    }

    /// Ends the session as soon as the relay allows it.
    pub(super) fn end_if_ready(&mut self) {
        let Some(ending) = self.ending else { return };
        let (is_ready, fault) = match ending {
            Ending::Drain => (self.relay.drained(), "clean end: drained"),
            Ending::Session => (self.relay.prepare_session_end(), "clean end: session prepared"),
            Ending::CutOff => (self.relay.caught_up(), "clean end: caught up"),
        };
        if !is_ready {
            return;
        }
        self.faults.count(fault);
        if self.walsender.is_some() {
            self.check_figures();
            self.check_clean_end(ending);
        }
        if ending == Ending::Drain { self.crash() } else { self.end_session() }
    }

    fn check_clean_end(&self, ending: Ending) {
        let is_read = |task: &Task| {
            use Task::{Delivered, Finish, PutBack, Refresh, Request, Store};
            !matches!(
                task,
                Store(_) | Refresh(_) | Request { .. } | Delivered(_) | PutBack(..) | Finish { .. }
            )
        };
        if let Some(task) = self.quarantine.running() {
            assert!(is_read(task) && ending != Ending::Session, "{ending:?} does not wait for {task:?}");
        }
        self.oracle.session_ends_cleanly(&self.quarantine.table);
        if ending == Ending::CutOff {
            assert!(!self.session.has_incomplete_events() && self.session.reported >= self.session.committed);
            return;
        }
        let awaited = self.broker.awaited().find(|(window, _)| self.oracle.is_of_session(*window));
        assert_eq!(awaited, None, "{ending:?} does not wait for a confirm");
        if ending == Ending::Drain {
            let snapshot = self.relay.snapshot(self.now());
            let repeated =
                self.session.sent_from_memory.iter().filter(|at| at.commit_lsn >= self.wal.reported);
            let repeated = repeated.count() as u64;
            assert!(
                repeated <= snapshot.unreported_events,
                "{repeated} events will be repeated: {snapshot:?}"
            );
            let is_held_back = snapshot.in_flight_events > 0 || self.session.open.is_some();
            assert!(is_held_back || self.session.reported >= self.session.committed, "{snapshot:?}");
        }
    }

    /// A drain cannot acknowledge a transaction that it does not read to its end, so it must not begin to publish one.
    pub(super) fn check_window_during_drain(&mut self, window: &Window) {
        let is_open = |position: Position| {
            Some(position.commit_lsn) == self.session.open
                && !self.quarantine.table.rows.contains_key(&position)
        };
        if self.walsender.is_some() && window.messages.iter().any(|message| is_open(message.position)) {
            assert!(self.ending != Some(Ending::Drain) || self.session.is_open_published, "{window:?}");
            self.session.is_open_published = true;
        }
    }
}
