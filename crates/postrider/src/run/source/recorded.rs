//! The event source of `postrider run`: whichever source the database records.
//!
//! Each source verifies the record when it connects and at every check. If it finds the other source there, it ends
//! with an error that this module turns into a switch. The relay never changes the record itself.

use std::sync::Arc;
use std::time::Duration;

use postrider_postgres::Error;
use postrider_relay::{CheckId, Frame, Lsn, Watermark};

use super::backfill::BackfillSource;
use super::polling::Polling;
use super::{EventSource, NoSession, SourceEvent};
use crate::config::{Config, ConfigError};
use crate::health::{HealthState, NotReady, Source};
use crate::metrics::Metrics;

pub(crate) struct RecordedSource {
    wal: Box<BackfillSource>,
    polling: Box<Polling>,
    polls: bool,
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
        let repair = super::repair::Repair::new(config, metrics).map(Arc::new);
        Ok(Self {
            wal: Box::new(BackfillSource::then_stream(config, repair.clone())?),
            polling: Box::new(Polling::new(config, health_state)?.with_repair(repair)),
            polls: false,
            health_state: Arc::clone(health_state),
        })
    }
}

impl EventSource for RecordedSource {
    async fn next(&mut self, accepting: bool) -> SourceEvent {
        match current!(self.next(accepting).await) {
            SourceEvent::Fatal(problem) if problem.is_other_source() => {
                // This leaves the old source ready to connect, in case the record changes back.
                self.disconnect(&problem.what);
                self.polls = !self.polls;
                self.health_state.set_source(if self.polls { Source::Polling(None) } else { Source::Wal });
                SourceEvent::Disconnected(NoSession::Switching(problem.what))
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

    fn on_fenced(&mut self, error: Error) {
        current!(self.on_fenced(error));
    }

    fn on_caught_up(&mut self) -> bool {
        current!(self.on_caught_up())
    }

    fn not_ready(&self) -> Option<(NotReady, String)> {
        current!(self.not_ready())
    }

    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        current!(self.close(last, limit).await)
    }
}
