//! The windows in flight and the lanes that they occupy.
//!
//! A window from an earlier replication session keeps its lane, because the publisher is still busy with it,
//! but its result completes nothing.

use std::collections::BTreeMap;

use super::aggregates::{AggregateId, SendClass};
use super::event::OutstandingEvent;
use super::lanes::Load;
use super::protocol::WindowId;

#[derive(Debug)]
pub(super) struct InFlightWindow {
    /// The events in publishing order. An entry becomes `None` when its verdict has been handled. The list is
    /// empty if the window belongs to an earlier session.
    pub(super) items: Vec<Option<(AggregateId, OutstandingEvent)>>,
    pub(super) class: SendClass,
    /// The window stalled and gave up its lane. The publisher still waits for it on the old channel.
    pub(super) detached: bool,
    /// See [`Load::weight`].
    pub(super) weight: usize,
    /// Set if all events are new and belong to this aggregate, so that the window can have a successor.
    sole_aggregate: Option<AggregateId>,
    predecessor: Option<WindowId>,
    has_successor: bool,
}

impl InFlightWindow {
    /// Whether the window's only message had its channel to itself.
    pub(super) fn is_alone_on_channel(&self) -> bool {
        self.items.len() == 1 && self.predecessor.is_none() && !self.has_successor
    }

    /// Whether no other window may be published until this one has a result.
    pub(super) fn reserves_connection(&self) -> bool {
        self.class == SendClass::AloneOnConnection && !self.detached
    }
}

/// All windows for which a result can still arrive.
#[derive(Debug, Default)]
pub(super) struct Windows {
    in_flight: BTreeMap<WindowId, InFlightWindow>,
    last_id: u64,
}

impl Windows {
    pub(super) fn insert(
        &mut self,
        items: Vec<Option<(AggregateId, OutstandingEvent)>>,
        class: SendClass,
        weight: usize,
        predecessor: Option<WindowId>,
    ) -> WindowId {
        self.last_id += 1;
        let id = WindowId(self.last_id);
        let mut aggregates = items.iter().flatten().map(|(id, _)| *id);
        let sole_aggregate =
            aggregates.next().filter(|first| class == SendClass::New && aggregates.all(|id| id == *first));
        if let Some(predecessor) = predecessor.and_then(|id| self.in_flight.get_mut(&id)) {
            predecessor.has_successor = true;
        }
        let window = InFlightWindow {
            items,
            class,
            detached: false,
            weight,
            sole_aggregate,
            predecessor,
            has_successor: false,
        };
        self.in_flight.insert(id, window);
        id
    }

    /// The windows that can be given a successor, oldest first, and their aggregates.
    pub(super) fn open_ended(&self) -> impl Iterator<Item = (WindowId, AggregateId)> {
        let last = self.in_flight.iter().filter(|(_, window)| !window.detached && !window.has_successor);
        last.filter_map(|(id, window)| Some((*id, window.sole_aggregate?)))
    }

    pub(super) fn remove(&mut self, id: WindowId) -> Option<InFlightWindow> {
        self.in_flight.remove(&id)
    }

    /// Puts back a stalled window without giving it a lane.
    pub(super) fn detach(&mut self, id: WindowId, window: InFlightWindow) {
        self.in_flight.insert(id, InFlightWindow { detached: true, ..window });
    }

    /// Every event in flight.
    pub(super) fn events(&self) -> impl Iterator<Item = (AggregateId, &OutstandingEvent)> {
        self.in_flight.values().flat_map(|window| &window.items).flatten().map(|(id, event)| (*id, event))
    }

    pub(super) fn events_mut(&mut self) -> impl Iterator<Item = &mut (AggregateId, OutstandingEvent)> {
        self.in_flight.values_mut().flat_map(|window| &mut window.items).flatten()
    }

    /// The aggregate of each event in flight that has neither failed nor stalled.
    pub(super) fn flowing_aggregates(&self) -> impl Iterator<Item = AggregateId> {
        let flowing = self.on_lanes().filter(|window| window.class == SendClass::New);
        flowing.flat_map(|window| &window.items).flatten().map(|(id, _)| *id)
    }

    /// Drops the events of all windows. Their lanes stay busy.
    pub(super) fn discard_session(&mut self) {
        for window in self.in_flight.values_mut() {
            window.items = Vec::new();
            window.sole_aggregate = None;
        }
    }

    /// Removes all windows after the broker connection was lost.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = InFlightWindow> + use<> {
        std::mem::take(&mut self.in_flight).into_values()
    }

    pub(super) fn load(&self) -> Load {
        Load { lanes: self.on_lanes().count(), weight: self.on_lanes().map(|window| window.weight).sum() }
    }

    /// The windows that occupy a lane.
    fn on_lanes(&self) -> impl Iterator<Item = &InFlightWindow> {
        self.in_flight.values().filter(|window| !window.detached)
    }

    /// The number of lanes used by classes other than [`SendClass::New`].
    pub(super) fn retry_lanes(&self) -> usize {
        self.on_lanes().filter(|window| window.class != SendClass::New).count()
    }

    pub(super) fn is_connection_reserved(&self) -> bool {
        self.in_flight.values().any(InFlightWindow::reserves_connection)
    }

    pub(super) fn detached(&self) -> usize {
        self.in_flight.values().filter(|window| window.detached).count()
    }

    /// The number of this session's windows that still await a result.
    pub(super) fn unanswered(&self) -> usize {
        self.in_flight.values().filter(|window| !window.items.is_empty()).count()
    }

    pub(super) fn len(&self) -> usize {
        self.in_flight.len()
    }
}
