//! Decides whether the relay is ready, and publishes the result for the HTTP server.

use std::time::{Duration, Instant};

use postrider_rabbitmq::State;
use postrider_relay::{NotReadyReason, Snapshot};
use tracing::warn;

use super::{MainLoop, SessionState};
use crate::health::{
    Health, LimitingAggregate, NotReady, Paused, Pending, Scheduled, Spilled, Undelivered, Waiting,
    unacknowledged,
};
use crate::run::log_messages;
use crate::run::source::{EventSource, NoSession};

/// How often the health is published while readiness does not change.
pub(super) const PUBLISH_EVERY: Duration = Duration::from_millis(250);
/// The minimum interval between updates. A busy loop iterates thousands of times per second.
const PUBLISH_INTERVAL_MIN: Duration = Duration::from_millis(20);

impl<S: EventSource> MainLoop<S> {
    pub(super) fn publish_health(&mut self) {
        self.health_state.heartbeat();
        let now = Instant::now();
        let relay = &self.relay;
        self.maintenance.monitor.pause.observe(now, relay.is_at_in_flight_limit(), || Paused::of(relay));
        if self.last_health.is_some_and(|(at, _)| now < at + PUBLISH_INTERVAL_MIN) {
            return;
        }
        let mut snapshot = self.relay.snapshot(self.now());
        snapshot.lag = self.measure_lag(now, snapshot.lag);
        if let Some(events) = self.maintenance.filter_watch.observe(now, &snapshot) {
            warn!(events, "outbox.only has ignored every event so far; check it with postrider preview");
        }
        self.update_handover(now, &snapshot);
        if let Some(events) =
            self.maintenance.drop_watch.observe(now, snapshot.counters.unrouted, self.relay.has_routed())
        {
            warn!(
                events,
                "every event so far was dropped because no queue is bound; check the exchange and the routing key"
            );
        }
        let is_active = self.session.is_open();
        if is_active && !snapshot.quarantine_away {
            self.maintenance.set_quarantine_total(snapshot.quarantine_events);
        }
        let paused = self.maintenance.monitor.paused(&snapshot).filter(|_| is_active);
        let clock = self.now();
        let stuck = self.maintenance.monitor.stuck(&self.relay, clock);
        let (ready, detail) = match self.not_ready(&snapshot, paused.as_ref(), stuck.first()) {
            Some((reason, detail)) => (Err(reason), detail),
            None => (Ok(()), String::new()),
        };
        let due = |(at, was): (Instant, Result<(), NotReady>)| was != ready || now >= at + PUBLISH_EVERY;
        if self.last_health.is_none_or(due) {
            // The cause of a stall can become known after it began. Durations and counts change all the time.
            if ready == Err(NotReady::Stalled)
                && differs_beyond_digits(&detail, &self.health_state.read().detail)
            {
                warn!("not ready: {detail}");
            }
            self.last_health = Some((now, ready));
            let waiting = is_active.then(|| self.waiting());
            if let Some(Waiting { spilled, .. }) = waiting.filter(|_| !snapshot.quarantine_away) {
                self.maintenance.monitor.spill_log.update(now, &spilled);
                if let Some(paused) = paused.as_ref().filter(|_| self.health_state.paused().is_none()) {
                    warn!("{}; `postrider status` suggests what to do", paused.describe());
                }
            }
            self.metrics.set_waiting(waiting.unwrap_or_default());
            self.health_state.set_waiting(waiting);
            self.health_state.set_paused(paused);
            self.health_state.set_stuck(stuck);
            self.health_state.set_unacknowledged(unacknowledged(
                &self.relay,
                &snapshot,
                &self.last_known.source_identity,
            ));
            self.health_state.set_limiting_aggregate(LimitingAggregate::of(&self.relay));
            let (relay, slot) = (Some(snapshot), self.last_known.slot.clone());
            self.health_state.publish(Health { ready, detail, relay, slot });
        }
    }

    /// Publishes the state that remains visible while the process exits.
    pub(super) fn publish_final_health(&self, detail: &str) {
        let (relay, slot) = (Some(self.relay.snapshot(self.now())), self.last_known.slot.clone());
        let ready = Err(NotReady::Draining);
        self.health_state.publish(Health { ready, detail: detail.to_owned(), relay, slot });
    }

    /// Combines the lag of the outstanding events with that of the source. Without a session, nothing shows that the relay
    /// has caught up, so the last lag keeps growing.
    fn measure_lag(&mut self, now: Instant, outstanding: Option<Duration>) -> Option<Duration> {
        if self.is_standby() {
            self.last_known.lag = None;
        } else if self.session.is_open() {
            let pending = self.health_state.source().pending().map(Pending::oldest);
            let lag = outstanding.max(self.source.lag()).max(pending);
            self.last_known.lag = Some((lag.unwrap_or_default(), now));
        } else if self.last_health.is_none() {
            // The relay is starting. A standby that loses its connection gets no lag, because another relay may be delivering.
            self.last_known.lag = Some((Duration::ZERO, now));
        }
        self.last_known.lag.map(|(lag, measured_at)| lag + now.duration_since(measured_at))
    }

    fn waiting(&mut self) -> Waiting {
        let (stats, now_us) = (self.relay.waiting(), self.now().unix_us);
        let age = |us| Duration::from_micros(u64::try_from(now_us.saturating_sub(us)).unwrap_or(0));
        if stats.saw_due_without_offset && !std::mem::replace(&mut self.maintenance.warned_of_offset, true) {
            warn!(
                "a due time has no offset and was read as UTC, so a local time may be sent early; add Z or an offset"
            );
        }
        let spilled = Spilled {
            events: stats.spilled_events,
            bytes: stats.spilled_bytes,
            aggregates: stats.spilled_aggregates,
            oldest_s: stats.spilled_since_us.map(|us| age(us).as_secs_f64()),
            limit_bytes: self.maintenance.monitor.spill_bytes,
            at_limit: stats.is_at_limit,
        };
        let scheduled =
            Scheduled { events: stats.scheduled_events, late_s: stats.lateness_at(self.now()).as_secs_f64() };
        Waiting { spilled, scheduled }
    }

    /// The most important reason for not being ready, with an explanation.
    fn not_ready(
        &self,
        snapshot: &Snapshot,
        paused: Option<&Paused>,
        stuck: Option<&Undelivered>,
    ) -> Option<(NotReady, String)> {
        let trouble = snapshot.trouble(self.settings.stalled_after);
        let missing_standby = self
            .source
            .missing_standby()
            .filter(|(since, _)| trouble.is_some() || since.elapsed() > self.settings.stalled_after);
        Some(match &self.session {
            _ if snapshot.draining => (NotReady::Draining, "the relay is draining".to_owned()),
            SessionState::Starting | SessionState::Closed(NoSession::Switching(_)) => {
                (NotReady::Starting, "connecting to Postgres".to_owned())
            }
            _ if self.is_standby() && !self.has_broker() => self.explain(NotReady::Broker, snapshot),
            _ if self.is_standby() && self.standby_probe.obstacle().is_some() => {
                self.standby_probe.obstacle()?
            }
            SessionState::Closed(NoSession::Standby { pid: Some(pid) }) => {
                (NotReady::Standby, format!("the slot is held by process {pid} of the server"))
            }
            SessionState::Closed(NoSession::Standby { pid: None }) => {
                (NotReady::Standby, "the slot is held".to_owned())
            }
            SessionState::Closed(NoSession::Leased) => {
                (NotReady::Standby, "another relay has the polling lease".to_owned())
            }
            SessionState::Closed(NoSession::Outage(why) | NoSession::Recovering(why)) => {
                (NotReady::Postgres, why.clone())
            }
            SessionState::Open(session) if session.receipts.error().is_some() => {
                (NotReady::Postgres, session.receipts.error()?.to_owned())
            }
            SessionState::Open(_) => match trouble {
                // A missing standby also blocks the quarantine's commits, and then it is the cause to report.
                None
                | Some(NotReadyReason::Stalled | NotReadyReason::Saturated | NotReadyReason::Quarantine)
                    if missing_standby.is_some() =>
                {
                    (NotReady::Stalled, missing_standby?.1.clone())
                }
                // One old event only delays its aggregate, whereas a full buffer stops all of them.
                None | Some(NotReadyReason::Stalled | NotReadyReason::Saturated)
                    if snapshot.saturated || paused.is_some() =>
                {
                    let unnamed =
                        || format!("{} outstanding events fill the buffer", snapshot.in_flight_events);
                    (NotReady::Saturated, paused.map_or_else(unnamed, Paused::describe))
                }
                Some(NotReadyReason::Stalled) => {
                    let seconds = snapshot.oldest.unwrap_or_default().as_secs();
                    let cause = stuck.map_or_else(String::new, |event| format!(" because {}", event.cause()));
                    (NotReady::Stalled, format!("an event has been outstanding for {seconds} s{cause}"))
                }
                Some(reason) => self.explain(reason.into(), snapshot),
                None => self.source.not_ready()?,
            },
        })
    }

    fn explain(&self, reason: NotReady, snapshot: &Snapshot) -> (NotReady, String) {
        let detail = match (&self.broker, reason) {
            (None, NotReady::Broker) => return (NotReady::Starting, "connecting to RabbitMQ".to_owned()),
            (Some(State::Down(outage)), NotReady::Broker) => outage.to_string(),
            (Some(State::Blocked { reason }), NotReady::Blocked) => reason.clone(),
            (_, NotReady::Held) => format!(
                "events held: {}, because {}; the log names each with its reason",
                snapshot.held_events,
                snapshot.hold.map_or("", log_messages::pause_cause)
            ),
            (_, NotReady::Postgres) => match &self.last_known.quarantine_error {
                Some(error) => format!("the quarantine table does not answer: {error}"),
                None => "the quarantine table has not answered yet".to_owned(),
            },
            _ => String::new(),
        };
        (reason, detail)
    }
}

fn differs_beyond_digits(left: &str, right: &str) -> bool {
    let is_kept = |character: &char| !character.is_ascii_digit();
    left.chars().filter(is_kept).ne(right.chars().filter(is_kept))
}
