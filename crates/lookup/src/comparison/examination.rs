//! Asks what has become of the events that the inbox lacks, as `find` does. This costs far more than a look-up in the inbox.

use std::cell::Cell;
use std::collections::HashMap;

use postrider_config::Config;
use postrider_postgres::Admin;

use super::expected::Candidate;
use crate::evidence::scan::{Examined, Page, Scan};
use crate::running_relay::outstanding_events;
use crate::states::Event;
use crate::states::judge::{self, RowReader};

/// All that the outbox's database and the relay know about one event.
pub(crate) struct Case {
    pub(crate) candidate: Candidate,
    /// What `find` would print.
    pub(crate) event: Event,
    pub(crate) examined: Examined,
    /// The application has cancelled the event before its due time.
    pub(crate) is_cancelled: bool,
    /// The database's time at the examination.
    pub(crate) now_us: i64,
}

pub(crate) struct Examiner<'a> {
    admin: &'a Admin,
    config: &'a Config,
    scan: &'a Scan<'a>,
    reader: RowReader,
    /// This becomes false if the relay at `http.listen` does not answer, so that later pages do not wait for it.
    asks_relay: Cell<bool>,
}

impl<'a> Examiner<'a> {
    pub(crate) fn new(admin: &'a Admin, config: &'a Config, scan: &'a Scan<'a>) -> Self {
        Self { admin, config, scan, reader: RowReader::new(config), asks_relay: Cell::new(true) }
    }

    /// Returns a case for each of these events of `page` whose row still exists.
    pub(crate) async fn examine(
        &mut self,
        page: &Page,
        candidates: Vec<Candidate>,
    ) -> anyhow::Result<Vec<Case>> {
        let mut by_key: HashMap<_, _> = candidates.into_iter().map(|it| (it.row.key.clone(), it)).collect();
        let ask_relay = async || {
            let answer = if self.asks_relay.get() { outstanding_events(self.config).await } else { None };
            self.asks_relay.set(answer.is_some());
            answer
        };
        let mut mapped = Vec::new();
        let (found, examined) = self
            .scan
            .examine(page, by_key.keys(), |row, now_us| mapped.push(self.reader.read(row, now_us)), ask_relay)
            .await?;
        let mapped = mapped.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        let events = judge::collect(self.admin, self.config, &found, mapped).await?;

        // Both calls keep the order of the rows. The other events are those that only the quarantine table has.
        let events = events.into_iter().filter(|event| event.in_outbox);
        let cases = found.rows.iter().zip(examined).zip(events).filter_map(|((row, examined), event)| {
            let candidate = by_key.remove(&examined.key)?;
            let is_cancelled = row.is_cancelled_before(candidate.expected.due_us);
            Some(Case { candidate, event, examined, is_cancelled, now_us: found.now_us })
        });
        Ok(cases.collect())
    }
}
