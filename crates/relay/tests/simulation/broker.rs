//! A simulated RabbitMQ that confirms, rejects, delays and loses messages at random.
//!
//! It reports what it does as [`Outcome`]s, and leaves checking the guarantees to the oracle.

use std::collections::BTreeSet;
use std::time::Duration;

use postrider_relay::{
    Broker as State, BrokerLimits, Message, Position, PublishResult, Verdict, Window, WindowEnd, WindowId,
};

use crate::faults::Faults;
use crate::settings::{COPIES, EXTRA_LANES, LANES};
use crate::wal::{Event, ROUTES, event, route};
use crate::workload::aggregate;

pub(crate) const READY: State = State::Ready(BrokerLimits { frame_max: 131_072 });

/// An observable action of the broker.
pub(crate) enum Outcome {
    /// A message is in the queue.
    Stored(Event),
    /// A message was unroutable.
    Returned(Event),
    /// The first of an event's two messages was stored or returned.
    First(Event),
    /// A publish result and the events that it confirms.
    PublishResult(PublishResult, Vec<Event>),
    /// The connection changed its state.
    State(State),
}

/// A window at the broker.
struct InFlight {
    window: Window,
    verdicts: Vec<Verdict>,
    stalled: bool,
}

pub(crate) struct Broker {
    state: State,
    flights: Vec<InFlight>,
    /// Windows that the relay has given up on. Their messages may still reach a queue.
    abandoned: Vec<Window>,
    unrouted: BTreeSet<u32>,
    /// The routes that have a full queue.
    full: BTreeSet<u32>,
    /// The aggregate whose messages close their channel.
    channel_killer: Option<u32>,
    /// Each event has a second message.
    copies: bool,
}

impl Broker {
    pub(crate) fn new(copies: bool) -> Self {
        let (flights, abandoned) = (Vec::new(), Vec::new());
        Self {
            state: State::Down,
            flights,
            abandoned,
            unrouted: BTreeSet::new(),
            full: BTreeSet::new(),
            channel_killer: None,
            copies,
        }
    }

    /// Whether this is its event's last message.
    fn is_last(&self, message: &Message) -> bool {
        !self.copies || &*message.exchange == COPIES
    }

    /// Returns `outcome` for an event's last message, and [`Outcome::First`] otherwise.
    fn outcome_for(&self, message: &Message, outcome: impl FnOnce(Event) -> Outcome) -> Outcome {
        let event = event(message.message_id());
        if self.is_last(message) { outcome(event) } else { Outcome::First(event) }
    }

    pub(crate) fn take(&mut self, window: Window) {
        assert!(matches!(self.state, State::Ready(_)), "published to a broker that is not ready");
        let verdicts = vec![Verdict::Unanswered; window.messages.len()];
        self.flights.push(InFlight { window, verdicts, stalled: false });
        assert!(
            self.flights.iter().filter(|flight| !flight.stalled).count() <= LANES + EXTRA_LANES,
            "more windows than lanes"
        );
    }

    pub(crate) fn has_windows(&self) -> bool {
        !self.flights.is_empty()
    }

    pub(crate) fn state(&self) -> State {
        self.state
    }

    /// The number of windows without a final result, and how many of them have stalled.
    pub(crate) fn windows(&self) -> (usize, usize) {
        (self.flights.len(), self.flights.iter().filter(|flight| flight.stalled).count())
    }

    /// The messages whose verdict the relay has not received.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (WindowId, Position)> {
        self.flights.iter().flat_map(|InFlight { window, verdicts, stalled }| {
            // A stalled window has already reported the verdicts that it had.
            let awaited = move |verdict: &Verdict| !stalled || *verdict == Verdict::Unanswered;
            let messages = window.messages.iter().zip(verdicts);
            messages.filter(move |(_, v)| awaited(v)).map(|(message, _)| (window.id, message.position))
        })
    }

    /// Makes progress on one random window.
    pub(crate) fn step(&mut self, faults: &mut Faults) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        if self.flights.is_empty() || !matches!(self.state, State::Ready(_)) {
            return outcomes;
        }
        let at = faults.random.usize(..self.flights.len());
        let mut flight = self.flights.swap_remove(at);
        for at in 0..flight.window.messages.len() {
            if flight.verdicts[at] != Verdict::Unanswered {
                continue;
            }
            let message = &flight.window.messages[at];
            let event = event(message.message_id());
            if self.channel_killer == Some(event.aggregate) && faults.enabled {
                self.close(faults, flight, &mut outcomes);
                return outcomes;
            }
            match faults.random.u32(..if faults.enabled { 40 } else { 1 }) {
                // Stored, but not confirmed yet.
                1 => outcomes.push(self.outcome_for(message, Outcome::Stored)),
                2 => {
                    faults.count("nack");
                    flight.verdicts[at] = Verdict::Nacked;
                }
                3 => {}
                _ if self.unrouted.contains(&route(event)) => {
                    faults.count("message returned");
                    outcomes.push(self.outcome_for(message, Outcome::Returned));
                    flight.verdicts[at] = Verdict::Returned { code: 312 };
                }
                _ if self.full.contains(&route(event)) => {
                    faults.count("nack from a full queue");
                    flight.verdicts[at] = Verdict::Nacked;
                }
                _ => {
                    outcomes.push(self.outcome_for(message, Outcome::Stored));
                    flight.verdicts[at] = Verdict::Confirmed;
                }
            }
        }
        outcomes.extend(self.maybe_answer(faults, flight));
        outcomes
    }

    /// Closes the window's channel, or the whole connection.
    fn close(&mut self, faults: &mut Faults, flight: InFlight, outcomes: &mut Vec<Outcome>) {
        let text = "no exchange".to_owned();
        if faults.random.u32(..4) > 0 {
            faults.count("channel closed");
            let end = WindowEnd::ChannelClosed { code: 404, text };
            outcomes.push(self.answer(&flight.window, flight.verdicts, end));
            return;
        }
        faults.count("connection closed by a message");
        let end = WindowEnd::ConnectionClosed { code: 501, text };
        outcomes.push(self.answer(&flight.window, flight.verdicts, end.clone()));
        self.lose_connection(faults, outcomes, &end);
        self.set_state(State::Down, outcomes);
    }

    fn maybe_answer(&mut self, faults: &mut Faults, mut flight: InFlight) -> Option<Outcome> {
        if !flight.verdicts.contains(&Verdict::Unanswered) {
            return Some(self.answer(&flight.window, flight.verdicts, WindowEnd::Complete));
        }
        if !flight.stalled && faults.random.bool() {
            faults.count("window stalled");
            flight.stalled = true;
            let stalled = self.answer(&flight.window, flight.verdicts.clone(), WindowEnd::Stalled);
            self.flights.push(flight);
            return Some(stalled);
        }
        if faults.random.u32(..4) == 0 {
            faults.count("confirm overdue");
            let overdue = self.answer(&flight.window, flight.verdicts, WindowEnd::Overdue);
            self.abandoned.push(flight.window);
            return Some(overdue);
        }
        self.flights.push(flight);
        None
    }

    pub(crate) fn toggle(&mut self, faults: &mut Faults) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        let state = match (self.state, faults.random.u32(..3)) {
            (State::Ready(_) | State::Blocked, 0) => {
                faults.count("broker down");
                self.lose_connection(faults, &mut outcomes, &WindowEnd::Disconnected);
                State::Down
            }
            (State::Ready(_), 1) => {
                faults.count("broker blocked");
                State::Blocked
            }
            _ => READY,
        };
        self.set_state(state, &mut outcomes);
        outcomes
    }

    fn set_state(&mut self, state: State, outcomes: &mut Vec<Outcome>) {
        self.state = state;
        outcomes.push(Outcome::State(state));
    }

    /// Ends all windows. Each result is either reported or lost.
    fn lose_connection(&mut self, faults: &mut Faults, outcomes: &mut Vec<Outcome>, end: &WindowEnd) {
        for flight in std::mem::take(&mut self.flights) {
            if faults.random.bool() {
                outcomes.push(self.answer(&flight.window, flight.verdicts, end.clone()));
            }
            self.abandoned.push(flight.window);
        }
    }

    /// Drops the connection because the relay crashed.
    pub(crate) fn lose_relay(&mut self) {
        self.state = State::Down;
        self.abandoned.extend(std::mem::take(&mut self.flights).into_iter().map(|flight| flight.window));
    }

    /// Delivers the messages of an abandoned window late.
    pub(crate) fn deliver_abandoned(&mut self, faults: &mut Faults) -> Vec<Outcome> {
        if self.abandoned.is_empty() {
            return Vec::new();
        }
        let at = faults.random.usize(..self.abandoned.len());
        let window = self.abandoned.swap_remove(at);
        let routed = |message: &&Message| !self.unrouted.contains(&route(event(message.message_id())));
        let messages = window.messages.iter().filter(routed);
        messages.map(|message| self.outcome_for(message, Outcome::Stored)).collect()
    }

    pub(crate) fn rebind(&mut self, faults: &mut Faults) {
        let route = faults.random.u32(..ROUTES);
        if !self.unrouted.remove(&route) {
            self.unrouted.insert(route);
        }
    }

    pub(crate) fn fill_or_drain(&mut self, faults: &mut Faults) {
        let route = faults.random.u32(..ROUTES);
        if !self.full.remove(&route) {
            self.full.insert(route);
        }
    }

    pub(crate) fn choose_killer(&mut self, faults: &mut Faults) {
        self.channel_killer = faults.random.bool().then(|| aggregate(&mut faults.random));
    }

    /// Binds every route, drains every queue and stops closing channels.
    pub(crate) fn repair(&mut self) {
        self.channel_killer = None;
        self.unrouted.clear();
        self.full.clear();
    }

    pub(crate) fn recover(&mut self) -> Outcome {
        self.state = READY;
        Outcome::State(READY)
    }

    fn answer(&self, window: &Window, verdicts: Vec<Verdict>, end: WindowEnd) -> Outcome {
        let answered = window.messages.iter().zip(&verdicts);
        let confirmed =
            answered.filter(|(message, verdict)| **verdict == Verdict::Confirmed && self.is_last(message));
        let confirmed = confirmed.map(|(message, _)| event(message.message_id())).collect();
        let answer = PublishResult { window: window.id, verdicts, end, took: Duration::from_millis(1) };
        Outcome::PublishResult(answer, confirmed)
    }
}
