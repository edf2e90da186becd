//! The publisher: a handle to the background task that owns the connection.

mod channels;
mod clock;
mod close;
pub(crate) mod event;
mod pipeline;
mod session;
mod supervisor;
mod unconfirmed;

use std::time::Duration;

use postrider_relay::Window;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use crate::settings::Settings;
use event::{Event, SessionEvent, SessionNumber, SessionWindow, State};

/// Publishes windows over one connection, reconnecting indefinitely.
///
/// Dropping the publisher aborts the connection; [`close`](Self::close) shuts it down cleanly.
#[derive(Debug)]
pub struct Publisher {
    // Both channels stay small: each lane has at most one window in flight, with at most two results.
    windows: UnboundedSender<SessionWindow>,
    events: UnboundedReceiver<SessionEvent>,
    /// The session last reported to the caller as ready; `None` during an outage.
    session: Option<SessionNumber>,
    task: JoinSet<()>,
}

impl Publisher {
    /// Starts connecting in the background. The first event reports the outcome.
    ///
    /// # Panics
    ///
    /// If called outside a Tokio runtime, or if the settings have no endpoint or no lane.
    pub fn start(settings: Settings) -> Self {
        Self::start_with_extra_lanes(settings, 0)
    }

    /// Like [`start`](Self::start), but opens up to `extra_lanes` more channels when windows have to wait for one.
    pub fn start_with_extra_lanes(settings: Settings, extra_lanes: usize) -> Self {
        assert!(!settings.endpoints.is_empty(), "a publisher needs an endpoint");
        assert!(settings.lanes > 0, "a publisher needs a lane");
        let (windows, window_receiver) = unbounded_channel();
        let (event_sender, events) = unbounded_channel();
        let mut task = JoinSet::new();
        task.spawn(supervisor::supervise(settings, extra_lanes, window_receiver, event_sender));
        Self { windows, events, session: None, task }
    }

    /// Queues a window for the next free lane without blocking. The window is discarded if the last reported
    /// state is [`State::Down`].
    ///
    /// The window does not overtake its predecessor. If the predecessor's channel has stalled or closed, the window is
    /// not sent and ends as [`postrider_relay::WindowEnd::Disconnected`].
    pub fn publish(&mut self, window: Window) {
        if let Some(session) = self.session {
            // Sending fails only if the task panicked, which `next` reports.
            let _ = self.windows.send(SessionWindow { session, window });
        }
    }

    /// The next event. Cancel safe.
    ///
    /// # Panics
    /// If the task that owns the connection panicked.
    pub async fn next(&mut self) -> Event {
        let Some(received) = self.events.recv().await else {
            match self.task.join_next().await {
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                end => panic!("the publisher's task ended by itself: {end:?}"),
            }
        };
        match &received.event {
            Event::State(State::Ready { .. }) => self.session = Some(received.session),
            Event::State(State::Down(_)) => self.session = None,
            Event::State(State::Blocked { .. }) | Event::Answer(_) => {}
        }
        received.event
    }

    /// Closes the connection within `limit`, even if the broker is blocked or frozen. Windows in flight get
    /// no result.
    pub async fn close(mut self, limit: Duration) {
        drop(self.windows);
        // Dropping the `JoinSet` aborts the task if it is still running.
        let _ = tokio::time::timeout(limit, self.task.join_next()).await;
    }
}
