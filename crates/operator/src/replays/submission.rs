//! Submits a replay at the relay's pace and waits for its result.

use std::time::{Duration, Instant};

use postrider_lookup::running_relay::has_active_relay;
use postrider_postgres::{Admin, RelayTarget, preflight};
use postrider_relay::{Lsn, Reason};
use postrider_terminal::progress::Progress;
use postrider_terminal::signals::Signals;

use super::control::{
    cancel_replay, finish_replay, has_handled_replay, has_waiting_replay_rows, replay_progress,
    unsent_replay_rows,
};
use super::plan::{ReplayPlan, ReplayTo, parked_replay_rows, submit_replay_rows};
use super::window::{Batch, Window};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The most events that are submitted one at a time to find out whether the broker accepts the destination.
const PROBES_MAX: u64 = 20;
/// How long the other events wait for the result of such an event.
const PROBE_WAIT: Duration = Duration::from_secs(10);

/// Why a replay ended early.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interruption {
    /// The relay made no progress within the timeout.
    Stalled,
    /// A signal or `replay --cancel` ended it.
    Cancelled,
    /// The broker has refused the first event's destination.
    Refused,
}

/// A running replay.
pub(crate) struct Submission<'a> {
    admin: &'a Admin,
    target: &'a RelayTarget,
    id: i64,
    signals: Signals,
    window: Window,
    timeout: Duration,
    last_progress: Instant,
    confirmed: Lsn,
    /// The number of events that the relay has counted as done.
    pub(crate) done: u64,
    /// The number of events in batches that have left the window.
    passed: u64,
    /// The number of rows of the plan that have been submitted or found deleted.
    pub(crate) rows: usize,
    /// The number of requests submitted.
    pub(crate) asked: u64,
    pub(crate) unrouted: u64,
    /// The number of events that are not due yet. It is known once the replay has settled.
    pub(crate) scheduled: u64,
    /// The number of events that `postrider.cancel` has cancelled.
    pub(crate) dropped: u64,
    /// A position after the last request.
    pub(crate) end: Lsn,
}

impl<'a> Submission<'a> {
    pub(crate) fn new(
        admin: &'a Admin,
        target: &'a RelayTarget,
        id: i64,
        window: Window,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            admin,
            target,
            signals: Signals::listen()?,
            id,
            window,
            timeout,
            last_progress: Instant::now(),
            confirmed: Lsn(0),
            done: 0,
            passed: 0,
            rows: 0,
            asked: 0,
            unrouted: 0,
            scheduled: 0,
            dropped: 0,
            end: Lsn(0),
        })
    }

    /// Submits the rows of the plan as the window has room for them.
    ///
    /// If the replay is redirected, the first event goes alone. The relay's permissions are unknown here, and
    /// it would quarantine every event for a destination that the broker refuses.
    pub(crate) async fn submit(
        &mut self,
        plan: &ReplayPlan,
        to: ReplayTo<'_>,
    ) -> anyhow::Result<Option<Interruption>> {
        let mut probe_after = None;
        if !matches!(to, ReplayTo::OwnRoute) && has_active_relay(self.admin, self.target).await? {
            probe_after = Some(preflight::source_end(self.admin, self.target.slot()).await?);
        }
        let mut progress = Progress::begin("requests submitted", plan.len() as u64);
        let (mut pages, mut page, mut sizes) = (0..plan.pages(), Vec::new(), Vec::new());
        while self.rows < plan.len() {
            while page.is_empty()
                && let Some(number) = pages.next()
            {
                page = plan.page(number).await?;
                sizes = plan.sizes(self.admin, &page).await?;
            }
            let events = if probe_after.is_some() { 1 } else { self.window.room_for(&sizes) };
            if events > 0 {
                let rows: Vec<_> = page.drain(..events).collect();
                self.asked += submit_replay_rows(self.admin, self.target, plan, &rows, to, self.id).await?;
                self.rows += events;
                self.end = preflight::source_end(self.admin, self.target.slot()).await?;
                let bytes = sizes.drain(..events).sum();
                self.window.push(Batch { events, bytes, submitted: self.asked, end: self.end });
                self.last_progress = Instant::now();
                progress.set_done(self.asked);
            }
            if let Some(before) = probe_after.filter(|_| self.rows < plan.len()) {
                match self.probe(before).await? {
                    Err(interruption) => return Ok(Some(interruption)),
                    Ok(is_accepted) if is_accepted || self.asked >= PROBES_MAX => probe_after = None,
                    Ok(_) => {}
                }
            }
            if let Some(interruption) =
                self.poll(if events > 0 { Duration::ZERO } else { POLL_INTERVAL }).await?
            {
                return Ok(Some(interruption));
            }
        }
        Ok(None)
    }

    /// Waits for the submitted events, and returns whether the relay has published one. It may have stored them instead.
    async fn probe(&mut self, before: Lsn) -> anyhow::Result<Result<bool, Interruption>> {
        let began = Instant::now();
        while self.done < self.asked && self.confirmed < self.end {
            // A full queue can take any time.
            if began.elapsed() >= PROBE_WAIT.min(self.timeout / 2) {
                return Ok(Ok(true));
            }
            if let Some(interruption) = self.poll(POLL_INTERVAL).await? {
                return Ok(Err(interruption));
            }
        }
        let parked = parked_replay_rows(self.admin, self.target, before, self.id).await?;
        if parked.iter().any(|(reason, _)| reason == Reason::ChannelClosed.as_str()) {
            return Ok(Err(Interruption::Refused));
        }
        let (scheduled, cancelled) = unsent_replay_rows(self.admin, self.target.slot(), self.id).await?;
        Ok(Ok(self.asked > scheduled + cancelled + parked.iter().map(|(_, events)| events).sum::<u64>()))
    }

    /// Waits until the relay has read all requests and has none of their events left to send.
    pub(crate) async fn settle(&mut self) -> anyhow::Result<Option<Interruption>> {
        let mut progress = Progress::begin("events sent", self.asked);
        loop {
            let (slot, is_passed) = (self.target.slot(), self.confirmed >= self.end);
            // An unrelated event can keep the position from passing the requests.
            let is_settled = (is_passed || has_handled_replay(self.admin, slot, self.id, self.asked).await?)
                && !has_waiting_replay_rows(self.admin, slot, self.id).await?;
            // This also reads the final counts.
            match self.poll(if is_settled { Duration::ZERO } else { 4 * POLL_INTERVAL }).await? {
                None | Some(Interruption::Stalled) if is_settled => break,
                None => progress.set_done(self.done.max(self.passed).min(self.asked)),
                interruption => return Ok(interruption),
            }
        }
        (self.scheduled, self.dropped) = unsent_replay_rows(self.admin, self.target.slot(), self.id).await?;
        if self.scheduled == 0 {
            finish_replay(self.admin, self.id).await?;
        }
        Ok(None)
    }

    /// Reads the relay's progress after a pause. A signal cancels the replay.
    async fn poll(&mut self, pause: Duration) -> anyhow::Result<Option<Interruption>> {
        let slot = self.target.slot();
        if tokio::time::timeout(pause, self.signals.next()).await.is_ok() {
            cancel_replay(self.admin, slot, Some(self.id)).await?;
            return Ok(Some(Interruption::Cancelled));
        }
        let confirmed = preflight::confirmed(self.admin, self.target).await?.unwrap_or_default();
        let (done, unrouted, is_cancelled) = replay_progress(self.admin, slot, self.id).await?;
        // Beyond the last request, the position moves only because of other events.
        if done > self.done || confirmed.min(self.end) > self.confirmed {
            self.last_progress = Instant::now();
        }
        (self.confirmed, self.done, self.unrouted) = (confirmed, done, unrouted.min(self.asked));
        self.passed = self.window.advance(done, confirmed).unwrap_or(self.passed);
        Ok(if is_cancelled {
            Some(Interruption::Cancelled)
        } else {
            (self.last_progress.elapsed() >= self.timeout).then_some(Interruption::Stalled)
        })
    }
}
