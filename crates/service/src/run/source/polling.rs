//! The event source that polls `postrider.captured`.
//!
//! A session lasts as long as this relay has the lease. Acknowledging an event only deletes its own captured row, so
//! it cannot skip anything and need not wait for a check. [`monitor`] checks the triggers in the background instead.

mod monitor;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use postrider_config as config;
use postrider_config::{Config, ConfigError, build};
use postrider_lookup::broker::check_if_reachable;
use postrider_postgres::preflight;
use postrider_postgres::preflight::tables::{self, Listed, Unlisted};
use postrider_postgres::source::watch::{Next, Wait, Watch};
use postrider_postgres::{
    Admin, Error, FatalProblem, Inspection, Lease, LeaseHolder, PollStream, RelayTarget, Server, Source,
    TriggerVersions, source,
};
use postrider_relay::{CheckId, CheckOutcome, Frame, Lsn, Watermark};
use tokio::sync::watch;
use tokio::time::sleep_until;
use tracing::{info, warn};

use super::reconnect::Reconnect;
use super::{EventSource, Fence, IdScope, NoSession, Session, SourceEvent, check_at_startup};
use crate::health::{self, HealthState, NotReady};
use crate::run::recovery::driver::{Driver, GONE_BACK_ADVICE};

/// Polls while it has the lease, and reconnects with backoff.
pub struct Polling {
    settings: Settings,
    holder: LeaseHolder,
    state: State,
    reconnect: Reconnect,
    has_connected: bool,
    /// Another relay has delivered everything below [`Settings::end`].
    finished_elsewhere: bool,
}

#[derive(Clone)]
struct Settings {
    server: Server,
    target: RelayTarget,
    publisher: postrider_rabbitmq::Settings,
    listed: Listed,
    watch: Watch,
    polling: config::Polling,
    check_every: Duration,
    stalled_after: Duration,
    /// An error if the configuration needs the WAL.
    supported: Result<(), FatalProblem>,
    repair: Option<Arc<Driver>>,
    health_state: Arc<HealthState>,
    /// The source is finished once this position is acknowledged.
    end: Option<Lsn>,
}

enum State {
    /// Waiting for the next attempt.
    Waiting(Instant),
    Connecting(BoxFuture<'static, Result<Attempt, Error>>),
    Active(Box<Active>),
    /// Releasing the lease, and then waiting until the given time.
    Releasing(BoxFuture<'static, Option<Lsn>>, Instant),
}

enum Attempt {
    Connected(Box<Active>, Box<Session>),
    Standby { finished: bool },
}

struct Active {
    stream: PollStream,
    /// The connection that has the lease.
    admin: Admin,
    /// Completes when the session must end. There is no error if a recovery is due.
    monitor: BoxFuture<'static, Result<(), Error>>,
    inspection: watch::Receiver<Box<Inspection>>,
    requested_check: Option<CheckId>,
}

impl Settings {
    /// The driver of `recover.auto`, if it has something to do.
    fn due_repair(&self, inspection: &Inspection) -> Option<&Driver> {
        self.repair.as_deref().filter(|repair| repair.is_due(&self.target, inspection))
    }

    async fn connect(self, holder: LeaseHolder, is_first: bool) -> Result<Attempt, Error> {
        let slot = self.target.slot();
        let admin = match self.watch.begin_attempt(&self.server, slot).await? {
            Next::Inspect(admin) => admin,
            Next::Wait(Wait::Lease { .. }) => return Ok(Attempt::Standby { finished: false }),
            Next::Wait(wait) => return Err(wait.into_error()),
        };
        // Only this step can leave a connection that is worth keeping after an error. A later one may have taken the lease.
        if let Err(error) = preflight::require_source(&admin, slot, Source::Polling).await {
            let wait = match &error {
                Error::Outage(outage) => Some(Wait::PollingTables(outage.clone())),
                _ => None,
            };
            self.watch.finish_attempt(&admin, slot, wait).await;
            return Err(error);
        }
        let attempt = Box::pin(self.inspect(&admin, holder, is_first)).await;
        let wait = matches!(attempt, Ok(Attempt::Standby { .. })).then_some(Wait::Lease { until: self.end });
        self.watch.finish_attempt(&admin, slot, wait).await;
        attempt
    }

    async fn inspect(&self, admin: &Admin, holder: LeaseHolder, is_first: bool) -> Result<Attempt, Error> {
        let standbys = preflight::standbys(admin).await?;
        match self.clone().take_lease(admin.clone(), holder, is_first).await {
            Err(error) => Err(standbys.explain(preflight::blame_own_tables(admin, error).await)),
            attempt => attempt,
        }
    }

    async fn take_lease(self, admin: Admin, holder: LeaseHolder, is_first: bool) -> Result<Attempt, Error> {
        let target = &self.target;
        self.supported.clone()?;
        let (identity, broker) = check_if_reachable(&self.publisher, &admin, target.slot()).await?;
        if is_first {
            let inspection = preflight::check_polling(&admin, target, false).await?;
            check_at_startup(&admin, target, &inspection, self.end.is_some()).await?;
        }
        let lease = match Lease::acquire(&admin, target, holder, self.polling.lease).await {
            Err(Error::Standby { .. }) => {
                let finished = self.end.is_some() && preflight::confirmed(&admin, target).await? >= self.end;
                return Ok(Attempt::Standby { finished });
            }
            lease => lease?,
        };
        if preflight::record_polled_timeline(&admin, target.slot()).await? {
            warn!("the database may have gone back: it was restored, copied or promoted; {GONE_BACK_ADVICE}");
        }
        source::check_captured_numbers(&admin, target).await?;
        let triggers = match self.repair {
            Some(_) => Some(TriggerVersions::read(&admin, target.slot()).await?),
            None => None,
        };
        let mut inspection = monitor::check(&self, &admin).await?;
        if let Some(repair) = self.due_repair(&inspection) {
            Box::pin(repair.run(&admin, target, None)).await?;
            inspection = monitor::check(&self, &admin).await?;
        }
        if tables::record_takeover(&admin, target, &self.listed, &inspection).await? {
            inspection = monitor::check(&self, &admin).await?;
        }
        let unlisted = Unlisted::of(&inspection, &self.listed);
        let (tables, routes) = (unlisted.polled_tables(&inspection, target), unlisted.routes().to_vec());
        let source_identity = preflight::source_identity(&admin, Source::Polling).await?;
        let stream = PollStream::start(
            lease,
            self.polling.interval,
            tables.clone(),
            self.end,
            triggers,
            target.row_bytes_max,
        )
        .await?;
        info!(%holder, "this relay has the lease and polls {}", admin.endpoint());

        let server = admin.pinned_server();
        let (latest, mut inspection) = watch::channel(inspection);
        inspection.mark_changed();
        let pinned = Settings { server: server.clone(), ..self };
        let monitor = Box::pin(monitor::run(pinned, admin.wait_until_superseded(), latest));
        let active = Active { stream, admin, monitor, inspection, requested_check: None };
        let session = Session {
            fence: Fence::Lease(holder),
            server,
            id_scope: IdScope::CommitTime,
            identity,
            broker,
            source_identity,
            tables,
            routes,
        };
        Ok(Attempt::Connected(Box::new(active), Box::new(session)))
    }
}

impl Active {
    /// Returns `None` if there may be a gap to repair. Cancel safe.
    async fn next(&mut self, accepting: bool) -> Result<Option<SourceEvent>, Error> {
        if let Some(id) = self.requested_check.take() {
            let latest = self.inspection.borrow_and_update();
            let inspection = latest.has_changed().then(|| latest.clone());
            return Ok(Some(SourceEvent::Checked(id, CheckOutcome::Sound, inspection)));
        }
        tokio::select! {
            biased;
            result = &mut self.monitor => result.map(|()| None),
            frame = self.stream.next(accepting) => frame.map(|frame| frame.map(SourceEvent::Frame)),
        }
    }
}

impl Polling {
    /// Creates the source. It connects when [`EventSource::next`] is first called.
    pub fn new(config: &Config, health_state: &Arc<HealthState>) -> Result<Self, ConfigError> {
        let settings = Settings {
            server: build::server(config)?,
            target: build::target(config)?,
            publisher: build::publisher(config)?,
            listed: build::listed_tables(config),
            watch: Watch::default(),
            polling: config.polling,
            check_every: config.postgres.report_every,
            stalled_after: config.http.stalled_after,
            supported: build::check_polling(config),
            repair: None,
            health_state: Arc::clone(health_state),
            end: None,
        };
        Ok(Self {
            settings,
            holder: LeaseHolder { process: fastrand::u64(..), session: 0 },
            state: State::Waiting(Instant::now()),
            reconnect: Reconnect::default(),
            has_connected: false,
            finished_elsewhere: false,
        })
    }

    /// Makes the source finish when any relay has acknowledged `end`.
    #[must_use]
    pub fn until(mut self, end: Lsn) -> Self {
        self.settings.end = Some(end);
        self
    }

    /// Shares the [`Watch`] of the other source.
    pub(super) fn with_watch(mut self, watch: Watch) -> Self {
        self.settings.watch = watch;
        self
    }

    /// Applies `recover.auto`.
    pub(super) fn with_repair(mut self, repair: Option<Arc<Driver>>) -> Self {
        self.settings.repair = repair;
        self
    }

    fn retry_later(&mut self, cause: NoSession) -> NoSession {
        self.state = State::Waiting(self.reconnect.after(&cause));
        self.settings.health_state.set_source(health::Source::Polling(None));
        cause
    }

    /// Ends the session. The next one begins with the recovery, if there is a gap.
    fn give_way(&mut self) -> SourceEvent {
        let now = Instant::now();
        if let State::Active(active) = std::mem::replace(&mut self.state, State::Waiting(now)) {
            let stream = active.stream;
            self.state = State::Releasing(Box::pin(async { stream.give_way().await.ok().and(None) }), now);
        }
        self.settings.health_state.set_source(health::Source::Polling(None));
        SourceEvent::Disconnected(NoSession::Recovering("pausing the delivery to look for a gap".to_owned()))
    }

    fn on_attempt(&mut self, attempt: Attempt) -> SourceEvent {
        self.has_connected = true;
        match attempt {
            Attempt::Connected(active, session) => {
                (self.state, self.reconnect) = (State::Active(active), Reconnect::default());
                SourceEvent::Connected(session)
            }
            Attempt::Standby { finished } => {
                self.finished_elsewhere = finished;
                SourceEvent::Disconnected(self.retry_later(NoSession::Leased))
            }
        }
    }
}

impl EventSource for Polling {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        let result = loop {
            match &mut self.state {
                State::Waiting(until) => {
                    sleep_until((*until).into()).await;
                    self.holder.session += 1;
                    let attempt = self.settings.clone().connect(self.holder, !self.has_connected);
                    self.state = State::Connecting(Box::pin(attempt));
                }
                State::Connecting(attempt) => break attempt.await.map(|attempt| self.on_attempt(attempt)),
                State::Active(active) => {
                    break active.next(accepting).await.map(|event| event.unwrap_or_else(|| self.give_way()));
                }
                State::Releasing(release, until) => {
                    // If this fails, the lease expires.
                    release.await;
                    self.state = State::Waiting(*until);
                }
            }
        };
        result.unwrap_or_else(|error| {
            let cause = self.disconnect(&error.to_string());
            match error {
                Error::Stop(problem) => SourceEvent::Fatal(problem),
                _ => SourceEvent::Disconnected(cause),
            }
        })
    }

    fn try_next(&mut self) -> Option<Frame> {
        let State::Active(active) = &mut self.state else { return None };
        active.stream.try_next()
    }

    fn check(&mut self, id: CheckId) {
        if let State::Active(active) = &mut self.state {
            active.requested_check = Some(id);
        }
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        if let State::Active(active) = &mut self.state {
            active.stream.report(watermark);
        }
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        self.retry_later(NoSession::Outage(why.to_owned()))
    }

    fn stand_by(&mut self, pause: Duration) -> NoSession {
        let until = Instant::now() + pause;
        if let State::Active(active) = std::mem::replace(&mut self.state, State::Waiting(until)) {
            self.state = State::Releasing(Box::pin(active.stream.close(pause)), until);
        }
        self.settings.health_state.set_source(health::Source::Polling(None));
        NoSession::Leased
    }

    fn watch(&self) -> &Watch {
        &self.settings.watch
    }

    fn connection(&self) -> Option<&Admin> {
        let State::Active(active) = &self.state else { return None };
        Some(&active.admin)
    }

    fn on_fenced(&mut self, error: Error) {
        if let State::Active(active) = &mut self.state {
            active.monitor = Box::pin(std::future::ready(Err(error)));
        }
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        let State::Active(active) = &self.state else { return None };
        if let Some(problem) = self.settings.server.stray_address() {
            return Some((NotReady::Postgres, problem));
        }
        let limit = self.settings.stalled_after;
        if let Some(writers) = active.stream.blocked_by(limit) {
            let detail = format!(
                "committed events wait for {writers}, which has numbered earlier events; commit it or roll it back"
            );
            return Some((NotReady::Stalled, detail));
        }
        // A relay that is working through an old backlog is ready.
        let age = active.inspection.borrow().poller()?.oldest_pending_seconds;
        (age > limit.as_secs_f64() && active.stream.unchanged_for() > limit).then(|| {
            (NotReady::Stalled, format!("an event has been pending for {age:.0} s and none is being delivered; run postrider doctor"))
        })
    }

    fn is_finished(&self) -> bool {
        let State::Active(active) = &self.state else { return self.finished_elsewhere };
        self.settings.end.is_some_and(|end| active.stream.acknowledged() >= end)
    }

    async fn close(mut self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if let Some(last) = last {
            self.acknowledge(last);
        }
        let State::Active(active) = self.state else { return None };
        active.stream.close(limit).await
    }
}
