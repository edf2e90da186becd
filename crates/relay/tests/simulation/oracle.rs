//! Checks the delivery guarantees after every publish, delivery and report, and at the end of a run.
//!
//! No event is acknowledged before it is complete, overtakes an earlier event of its aggregate, or is
//! published after its confirm or while it is parked. In the end, each one is delivered or was discarded by
//! an operator. Once a command has reported that it stopped an event, that event is neither at the broker nor confirmed.

use std::collections::{BTreeMap, BTreeSet};

use postrider_relay::quarantine::Scope;
use postrider_relay::{Lsn, Position, QuarantineScope, Settings, Snapshot, Unrouted, Window, WindowId};

use crate::faults::Faults;
use crate::settings::is_optional;
use crate::table::{Row, State, Table};
use crate::wal::{Event, Wal, due_us, event, is_replayed};

pub(crate) struct Oracle {
    seed: u64,
    settings: Settings,
    delivered: BTreeSet<Event>,
    /// Returned under `unrouted = "accept"`, so not expected in a queue.
    accepted: BTreeSet<Event>,
    /// Reported as quarantined.
    quarantined: BTreeSet<Event>,
    /// Events whose confirm has reached the relay.
    confirmed: BTreeSet<Event>,
    confirmed_in_session: BTreeSet<Event>,
    windows_of_session: BTreeSet<WindowId>,
    /// The confirms of this session. A stalled window has a second result, which repeats those of the first.
    confirms: BTreeSet<(WindowId, Event)>,
    /// Events with two messages whose first one was stored or returned.
    first: BTreeSet<Event>,
    /// The replayed events, each with its replay.
    replayed: BTreeMap<Event, u32>,
    /// Maps the commit LSN of each replay request to the event that it replays.
    replay_requests: BTreeMap<Lsn, Event>,
    /// The cancelled replays, each with the end of its request, or with `None` once the relay must know that request.
    cancelled_replays: BTreeMap<u32, Option<Lsn>>,
}

fn is_sendable(at: Position, table: &Table) -> bool {
    let has_sendable_state = |row: &Row| {
        matches!(row.state, State::Released | State::Waiting | State::Scheduled) && !row.is_cancelled
    };
    let decisions = &table.database.decisions;
    table.rows.get(&at).is_none_or(has_sendable_state) && !decisions.is_erased(at) || decisions.is_awaited(at)
}

impl Oracle {
    pub(crate) fn new(seed: u64, settings: Settings) -> Self {
        let (delivered, accepted, quarantined) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let (confirmed, confirmed_in_session) = (BTreeSet::new(), BTreeSet::new());
        let windows_of_session = BTreeSet::new();
        Self {
            seed,
            settings,
            delivered,
            accepted,
            quarantined,
            confirmed,
            confirmed_in_session,
            windows_of_session,
            confirms: BTreeSet::new(),
            first: BTreeSet::new(),
            replayed: BTreeMap::new(),
            replay_requests: BTreeMap::new(),
            cancelled_replays: BTreeMap::new(),
        }
    }

    pub(crate) fn first(&mut self, event: Event) {
        self.first.insert(event);
    }

    pub(crate) fn replayed(&mut self, event: Event, replay: u32, commit_lsn: Lsn) {
        self.replayed.insert(event, replay);
        self.replay_requests.insert(commit_lsn, event);
    }

    pub(crate) fn replay_cancelled(&mut self, replay: u32, end: Lsn) {
        self.cancelled_replays.insert(replay, Some(end));
        self.accepted.extend(self.replayed.iter().filter(|(_, id)| **id == replay).map(|(event, _)| *event));
    }

    pub(crate) fn erased(&mut self, events: impl Iterator<Item = Event>) {
        self.accepted.extend(events.flat_map(|event| [event, Event { poison: false, ..event }]));
    }

    pub(crate) fn published(&mut self, window: &Window, table: &Table) {
        self.windows_of_session.insert(window.id);
        for message in &window.messages {
            let event = event(message.message_id());
            assert!(!self.confirmed_in_session.contains(&event), "{event:?} is published after its confirm");
            let is_early = due_us(event).is_some_and(|due_us| table.database.now_us < due_us);
            let row = table.rows.get(&message.position);
            let is_decided = row.is_some_and(|row| row.decision.is_some());
            assert!(!is_early || is_decided, "{event:?} is published before it is due");
            assert!(is_sendable(message.position, table), "{event:?} is published, and its row is {row:?}");
            // A cancellation does not apply to the events of the replay that have been quarantined.
            let is_cancelled =
                self.replayed.get(&event).and_then(|id| self.cancelled_replays.get(id)) == Some(&None);
            let has_failed = row.is_some_and(|row| row.state != State::Waiting);
            assert!(
                !is_cancelled || has_failed,
                "{event:?} is published after the cancellation of its replay"
            );
        }
    }

    pub(crate) fn confirmed(&mut self, window: WindowId, mut events: Vec<Event>) {
        events.retain(|event| self.confirms.insert((window, *event)));
        self.confirmed.extend(events.iter().copied());
        self.confirmed_in_session.extend(events);
    }

    /// A new session may publish confirmed events again.
    pub(crate) fn new_session(&mut self) {
        self.confirmed_in_session.clear();
        self.windows_of_session.clear();
        self.confirms.clear();
        self.cancelled_replays.values_mut().for_each(|end| *end = None);
    }

    pub(crate) fn returned(&mut self, event: Event) {
        let needs_no_queue = self.settings.unrouted.discards() || is_optional(&self.settings, event);
        if needs_no_queue || self.replayed.contains_key(&event) {
            self.accepted.insert(event);
        }
    }

    pub(crate) fn quarantined(&mut self, position: Position, wal: &Wal) {
        let replayed = self.replay_requests.get(&position.commit_lsn).copied();
        self.quarantined.extend(wal.event_at(position).or(replayed));
    }

    /// Stops expecting an event that the server skipped and that the operator knows about.
    pub(crate) fn skipped(&mut self, event: Event) {
        self.delivered.insert(Event { poison: false, ..event });
    }

    pub(crate) fn marked_delivered(&self, event: Event) {
        let is_complete = self.confirmed.contains(&event) || self.accepted.contains(&event);
        assert!(is_complete, "{event:?} is marked delivered unconfirmed");
    }

    /// Checks a waiting row that is deleted.
    pub(crate) fn deleted(&mut self, event: Event) {
        self.marked_delivered(event);
        // If the slot has yet to resend the event, it now finds no row and the event is published again.
        self.confirmed_in_session.remove(&event);
    }

    /// Checks a released row that was parked or discarded.
    pub(crate) fn retry_cancelled(&self, event: Event) {
        assert!(!self.confirmed_in_session.contains(&event), "{event:?} is cancelled after its confirm");
    }

    /// Checks that each message in flight has either no quarantine row or a released one.
    pub(crate) fn awaited(&self, messages: impl Iterator<Item = (WindowId, Position)>, table: &Table) {
        let ours = messages.filter(|(window, _)| self.windows_of_session.contains(window));
        for (_, at) in ours {
            assert!(
                is_sendable(at, table),
                "{at} is at the broker, and its row is {:?}",
                table.rows.get(&at)
            );
        }
    }

    pub(crate) fn stored(&mut self, event: Event, table: &Table, faults: &mut Faults) {
        let in_turn = self.settings.mapping.further.is_empty() || self.first.contains(&event);
        assert!(in_turn, "the second message of {event:?} has overtaken the first");
        if !self.delivered.insert(event) {
            faults.count("duplicate delivered");
            return;
        }
        let earlier_events = (1..event.seq).map(|seq| Event { seq, ..event });
        let missing: Vec<_> = earlier_events.filter(|earlier| !self.delivered.contains(earlier)).collect();
        if missing.is_empty() || due_us(event).is_some() {
            return;
        }
        let may_be_overtaken = self.may_be_overtaken(event.aggregate, table);
        if let Some(earlier) = missing.iter().find(|earlier| !may_be_overtaken.contains(earlier)) {
            let row = table
                .rows
                .iter()
                .find(|(_, row)| row.event.aggregate == earlier.aggregate && row.event.seq == earlier.seq);
            panic!(
                "{event:?} overtook {earlier:?}, of which the quarantine has {row:?}; {:?}",
                self.settings
            );
        }
    }

    /// The events that may be overtaken: those that were discarded, accepted as unrouted, or quarantined
    /// alone.
    fn may_be_overtaken(&self, aggregate: u32, table: &Table) -> BTreeSet<Event> {
        // Such an event can be overtaken before its row is stored.
        let alone = self.settings.scope == QuarantineScope::Event
            || self.settings.unrouted == Unrouted::Event
            || is_replayed(aggregate);
        let may_be_overtaken = |row: &Row| row.state == State::Discarded || row.scope == Scope::Event;
        let rows =
            table.rows.values().filter(|row| row.event.aggregate == aggregate && may_be_overtaken(row));
        rows.map(|row| Event { poison: false, ..row.event })
            .chain(self.accepted.iter().copied())
            .chain(self.quarantined.iter().copied().filter(|_| alone))
            .collect()
    }

    pub(crate) fn is_complete(&self, at: Position, event: Event, table: &Table) -> bool {
        self.confirmed.contains(&event) || table.rows.contains_key(&at) || self.accepted.contains(&event)
    }

    pub(crate) fn is_of_session(&self, window: WindowId) -> bool {
        self.windows_of_session.contains(&window)
    }

    /// Checks that the table records every confirm of this session, so that the next session repeats no stored event.
    pub(crate) fn session_ends_cleanly(&self, table: &Table) {
        for row in table.rows.values().filter(|row| self.confirmed_in_session.contains(&row.event)) {
            assert!(row.is_finished(), "the confirm of {row:?} is not recorded");
        }
    }

    pub(crate) fn reported(&mut self, position: Lsn, wal: &Wal, table: &Table) {
        for end in self.cancelled_replays.values_mut() {
            *end = end.filter(|&end| position < end);
        }
        assert!(position.0 <= wal.end, "reported a position that was never written");
        for transaction in wal.transactions.iter().filter(|transaction| transaction.commit_lsn < position) {
            assert!(!transaction.skipped, "a skipped event at {} was acknowledged", transaction.commit_lsn);
            // A stale keepalive can name any old position.
            let whole = transaction.end_lsn <= position || position <= wal.reported;
            assert!(whole, "a position inside a transaction was reported");
            for (index, event) in (0..).zip(&transaction.rows) {
                let Some(event) = event else { continue };
                let at = Position { commit_lsn: transaction.commit_lsn, index };
                assert!(
                    self.is_complete(at, *event, table),
                    "{event:?} was acknowledged while incomplete at {position}"
                );
            }
        }
    }

    /// Checks that no event is outstanding or lost.
    pub(crate) fn end(&self, snapshot: &Snapshot, wal: &Wal, table: &Table) {
        let seed = self.seed;
        for transaction in &wal.transactions {
            for (index, event) in (0..).zip(&transaction.rows) {
                let Some(event) = event else { continue };
                let at = Position { commit_lsn: transaction.commit_lsn, index };
                let state = table.rows.get(&at).map(|row| row.state);
                assert!(
                    matches!(state, None | Some(State::Delivered | State::Discarded)),
                    "seed {seed}: {event:?} is still {state:?}"
                );
                let given_up = state == Some(State::Discarded) || self.accepted.contains(event);
                assert!(given_up || self.delivered.contains(event), "seed {seed}: {event:?} is lost");
            }
        }
        for event in self
            .replayed
            .keys()
            .filter(|event| !self.delivered.contains(event) && !self.accepted.contains(event))
        {
            let is_discarded =
                table.rows.values().any(|row| row.event == *event && row.state == State::Discarded);
            assert!(is_discarded, "seed {seed}: the replay of {event:?} is lost");
        }
        assert_eq!(wal.reported.0, wal.end, "seed {seed}: the slot does not follow the log");
        let left = (snapshot.quarantine_events, snapshot.parked_aggregates, snapshot.held_events);
        assert_eq!(left, (0, 0, 0), "seed {seed}: counted in quarantine, parked, held");
    }
}
