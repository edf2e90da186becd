//! The event source of `postrider run`: whichever source the database records.
//!
//! Each source verifies the record when it connects and at every check. The WAL source runs the recovery loop, which
//! decides whether to switch, so polling defers to it whenever its record is in doubt. The relay never changes the
//! record itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_config::{Config, ConfigError};
use postrider_postgres::source::watch::Watch;
use postrider_postgres::{Admin, Error, FatalProblem, Inspection, Reason, StandbyFacts};
use postrider_relay::{CheckId, Frame, Lsn, Watermark};
use tracing::warn;

use super::polling::Polling;
use super::replication::Replication;
use super::{EventSource, NoSession, SourceEvent};
use crate::health::{HealthState, NotReady, Source};
use crate::metrics::Metrics;
use crate::run::recovery::driver::{Driver, GONE_BACK_ADVICE};

pub(crate) struct RecordedSource {
    wal: Box<Replication>,
    driver: Arc<Driver>,
    polling: Box<Polling>,
    polls: bool,
    /// A part of the schema that polling lacks. It is fatal if the database still records polling.
    missing: Option<Box<FatalProblem>>,
    /// The position that polling had confirmed at its latest check.
    polled: Lsn,
    missing_standby: Option<(Instant, String)>,
    health_state: Arc<HealthState>,
}

/// Calls a method of the current source.
macro_rules! current {
    ($source:ident.$($call:tt)+) => {
        if $source.polls { $source.polling.$($call)+ } else { $source.wal.$($call)+ }
    };
}

impl RecordedSource {
    pub(crate) fn new(
        config: &Config,
        health_state: &Arc<HealthState>,
        metrics: &Arc<Metrics>,
    ) -> Result<Self, ConfigError> {
        let (driver, repair) = Driver::for_run(config, metrics);
        let driver = Arc::new(driver);
        let wal = Box::new(Replication::new(config, Arc::clone(&driver))?);
        let polling = Polling::new(config, health_state)?.with_watch(wal.watch().clone());
        Ok(Self {
            wal,
            driver,
            polling: Box::new(polling.with_repair(repair.map(Arc::new))),
            polls: false,
            missing: None,
            polled: Lsn(0),
            missing_standby: None,
            health_state: Arc::clone(health_state),
        })
    }

    fn check_standbys(&mut self, inspection: &Inspection) {
        let since = self.missing_standby.take().map(|(since, _)| since);
        let Some(what) = inspection.standbys.missing_synchronous() else { return };
        let description = format!("{what}: {}", StandbyFacts::MISSING_ADVICE);
        if since.is_none() {
            warn!("{description}");
        }
        self.missing_standby = Some((since.unwrap_or_else(Instant::now), description));
    }

    fn switch(&mut self, why: String) -> SourceEvent {
        self.polls = !self.polls;
        self.health_state.set_source(if self.polls { Source::Polling(None) } else { Source::Wal });
        SourceEvent::Disconnected(NoSession::Switching(why))
    }
}

impl EventSource for RecordedSource {
    const HANDS_OVER: bool = true;

    async fn next(&mut self, accepting: bool) -> SourceEvent {
        let event = current!(self.next(accepting).await);
        if matches!(event, SourceEvent::Connected(_)) {
            self.missing_standby = None;
        }
        match &event {
            SourceEvent::Connected(_) if self.polls => {
                self.driver.on_session_start(postrider_postgres::Source::Polling);
            }
            SourceEvent::Connected(_) => (self.missing, self.polled) = (None, Lsn(0)),
            SourceEvent::Checked(_, _, Some(inspection)) => {
                self.check_standbys(inspection);
                if let Some(poller) = inspection.poller()
                    && poller.confirmed < std::mem::replace(&mut self.polled, poller.confirmed)
                {
                    warn!(
                        "the database has gone back: it lacks what this relay has already stored; {GONE_BACK_ADVICE}"
                    );
                }
            }
            _ => {}
        }
        match event {
            SourceEvent::Disconnected(NoSession::Switching(why)) => {
                self.missing.take().map_or_else(|| self.switch(why), SourceEvent::Fatal)
            }
            SourceEvent::Fatal(problem)
                if self.polls && matches!(problem.reason, Reason::SlotKind | Reason::NoSchema) =>
            {
                let why = problem.what.clone();
                self.missing = Some(problem).filter(|problem| problem.reason == Reason::NoSchema);
                self.switch(why)
            }
            event => event,
        }
    }

    fn try_next(&mut self) -> Option<Frame> {
        current!(self.try_next())
    }

    fn check(&mut self, id: CheckId) {
        current!(self.check(id));
    }

    fn acknowledge(&mut self, watermark: Watermark) {
        current!(self.acknowledge(watermark));
    }

    fn on_quarantine_job(&mut self) {
        current!(self.on_quarantine_job());
    }

    fn disconnect(&mut self, why: &str) -> NoSession {
        current!(self.disconnect(why))
    }

    fn stand_by(&mut self, pause: Duration) -> NoSession {
        current!(self.stand_by(pause))
    }

    fn watch(&self) -> &Watch {
        current!(self.watch())
    }

    fn connection(&self) -> Option<&Admin> {
        current!(self.connection())
    }

    fn on_fenced(&mut self, error: Error) {
        current!(self.on_fenced(error));
    }

    fn on_caught_up(&mut self) -> bool {
        current!(self.on_caught_up())
    }

    fn has_sent_backfill(&self) -> bool {
        current!(self.has_sent_backfill())
    }

    fn finish_backfill(&mut self) {
        current!(self.finish_backfill());
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        current!(self.not_ready())
    }

    fn lag(&self) -> Option<Duration> {
        current!(self.lag())
    }

    fn missing_standby(&self) -> Option<&(Instant, String)> {
        self.missing_standby.as_ref()
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        current!(self.close(last, limit).await)
    }
}
