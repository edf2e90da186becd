//! Collects the evidence for each event and counts the verdicts, one page at a time. Only the events that the inbox lacks are
//! examined as `find` does, which costs far more.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use postrider_postgres::Admin;
use postrider_postgres::internal::operator::{InboxLookup, InboxState, InboxTrace, Page, Scan, ScannedRow};
use serde::Serialize;

use super::doubts::Doubts;
use super::expected::{Expected, Subscription};
use super::fix::MissingEvents;
use super::reason::{Counts, Reason};
use super::verdict::{Absent, Evidence, Record, Verdict, judge};
use crate::cli::Verify;
use crate::commands::find::events::{self, RowReader};
use crate::commands::find::{Event, outstanding_events};
use crate::config::Config;

const GRACE_POLL: Duration = Duration::from_millis(250);

/// The result of a comparison.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) handled: u64,
    pub(super) waiting: Counts,
    pub(super) unknown: Counts,
    /// The waiting and unknown events that do not pass `--strict`.
    pub(super) unproven: Counts,
    /// The first of them, up to `--limit`. Without `--strict`, only those that cause exit code 1.
    pub(super) unproven_events: Vec<Unproven>,
    pub(super) missing: MissingEvents,
    /// The latest missing events, up to `--limit`, each with the number of its table and its value for `--id`.
    pub(super) events: Vec<(Event, usize, String)>,
    /// Why the comparison as a whole proves nothing.
    pub(super) doubts: Vec<String>,
}

/// An element of `unproven_events` in the output of `--json`.
#[derive(Serialize)]
pub(super) struct Unproven {
    pub(super) id: Option<String>,
    pub(super) message_id: Option<String>,
    pub(super) reason: Reason,
}

pub(super) struct Comparison<'a> {
    admin: &'a Admin,
    config: &'a Config,
    scan: &'a Scan<'a>,
    inbox: &'a InboxLookup<'a>,
    subscription: Subscription<'a>,
    reader: RowReader,
    limit: usize,
    is_strict: bool,
    skew_us: i64,
    /// Until this time, the comparison waits for an event that the consumer has not completed.
    grace_until: Instant,
    /// This becomes false if the relay at `http.listen` does not answer, so that later pages do not wait for it.
    asks_relay: Cell<bool>,
    doubts: Doubts,
    outcome: Outcome,
}

impl<'a> Comparison<'a> {
    pub(super) async fn begin(
        admin: &'a Admin,
        config: &'a Config,
        args: &'a Verify,
        scan: &'a Scan<'a>,
        inbox: &'a InboxLookup<'a>,
        grace: Duration,
    ) -> anyhow::Result<Self> {
        let types = if args.strict { &args.filter.types[..] } else { &[] };
        Ok(Self {
            admin,
            config,
            scan,
            inbox,
            subscription: Subscription::new(config, &args.bind, types),
            reader: RowReader::new(config, false),
            limit: args.limit as usize,
            is_strict: args.strict,
            skew_us: inbox.clock_skew_us(admin).await?,
            grace_until: Instant::now() + grace,
            asks_relay: Cell::new(true),
            doubts: Doubts::default(),
            outcome: Outcome::default(),
        })
    }

    pub(super) fn finish(self) -> Outcome {
        Outcome { doubts: self.doubts.explain(&self.subscription, self.inbox.sources()), ..self.outcome }
    }

    pub(super) async fn add(&mut self, page: &Page) -> anyhow::Result<()> {
        let rows = self.scan.read(page, |row, scanned, now_us| {
            self.subscription.expected(row, &scanned, now_us).map(|expected| (scanned, expected))
        });
        let rows = rows.await?.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        self.doubts.has_moved_rows |= self.scan.is_keyless(page) && (rows.len() as u64) < page.rows;
        for (row, expected) in &rows {
            self.doubts.observe(row, expected);
        }
        let (wanted, rejected): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|(_, expected)| expected.is_wanted);
        if self.subscription.has_unmatched() && self.doubts.received_but_rejected.is_none() {
            self.doubts.received_but_rejected = self.traces(&rejected).await?.into_keys().min();
        }
        for (row, expected) in &rejected {
            self.count(row, expected, Verdict::Unexpected);
        }

        let traces = self.settled_traces(&wanted).await?;
        let mut absent = HashMap::new();
        for (row, expected) in wanted {
            let found = expected.messages.iter().filter_map(|it| Some((traces.get(&it.id)?, it.sha256)));
            match found.max() {
                Some((trace, sha256)) => {
                    self.count(&row, &expected, self.judge(&row, present(trace, sha256)));
                }
                None => drop(absent.insert(row.key.clone(), (row, expected))),
            }
        }
        if absent.is_empty() { Ok(()) } else { self.add_absent(page, &absent).await }
    }

    async fn traces(&self, rows: &[(ScannedRow, Expected)]) -> anyhow::Result<HashMap<String, InboxTrace>> {
        let ids: Vec<_> =
            rows.iter().flat_map(|(_, expected)| &expected.messages).map(|it| &*it.id).collect();
        Ok(self.inbox.traces(&ids).await?)
    }

    /// Like [`Self::traces`], but waits for the events that may be on their way.
    async fn settled_traces(
        &self,
        rows: &[(ScannedRow, Expected)],
    ) -> anyhow::Result<HashMap<String, InboxTrace>> {
        loop {
            let traces = self.traces(rows).await?;
            let is_settled = |(_, expected): &(_, Expected)| {
                expected
                    .messages
                    .iter()
                    .filter_map(|it| traces.get(&it.id))
                    .any(|it| it.state >= InboxState::Deferred)
            };
            if Instant::now() >= self.grace_until || rows.iter().all(is_settled) {
                return Ok(traces);
            }
            tokio::time::sleep(GRACE_POLL).await;
        }
    }

    /// Counts the events that the inbox lacks. `absent` has them by the keys of their rows.
    async fn add_absent(
        &mut self,
        page: &Page,
        absent: &HashMap<String, (ScannedRow, Expected)>,
    ) -> anyhow::Result<()> {
        let ask_relay = async || {
            let answer = if self.asks_relay.get() { outstanding_events(self.config).await } else { None };
            self.asks_relay.set(answer.is_some());
            answer
        };
        let mut mapped = Vec::new();
        let (found, examined) = self
            .scan
            .examine(page, absent.keys(), |row, now_us| mapped.push(self.reader.read(row, now_us)), ask_relay)
            .await?;
        self.doubts.has_moved_rows |= self.scan.is_keyless(page) && examined.len() < absent.len();
        let mapped = mapped.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        let is_filtered: Vec<_> = mapped.iter().map(|row| row.is_filtered).collect();
        let mut events = events::collect(self.admin, self.config, &found, mapped, false).await?;
        events.retain(|event| event.in_outbox);
        // A stored message has another id than its row if it was corrected, or if the configuration has changed.
        let stored = events.iter().filter(|event| event.stored_at.is_some());
        let stored_ids: Vec<_> = stored.filter_map(|event| event.message_id.as_deref()).collect();
        let traces = self.inbox.traces(&stored_ids).await?;
        let retained = self.inbox.retained().await?;

        for (at, event) in events.into_iter().enumerate() {
            let (found_row, examined) = (&found.rows[at], &examined[at]);
            let (row, expected) = &absent[&examined.key];
            let is_for_others = !event.routes.is_empty()
                && !event.routes.iter().any(|route| self.subscription.matches(&route.routing_key));
            let absent = Absent {
                state: event.state,
                standing: examined.standing,
                is_stored: event.stored_at.is_some(),
                is_stored_for_others: event.stored_at.is_some() && is_for_others,
                is_outstanding: examined.is_outstanding,
                is_cancelled: found_row.is_cancelled_before(expected.due_us),
                has_id: row.id.as_ref().is_some_and(|id| !id.is_empty()),
                has_filter: !self.config.outbox.only.is_empty(),
                may_have_changed: examined.may_have_changed,
                due_us: expected.due_us,
                now_us: found.now_us,
                retained,
            };
            let verdict = match event.message_id.as_ref().and_then(|id| traces.get(id)) {
                Some(trace) => self.judge(row, present(trace, None)),
                None if is_for_others && expected.lacks_key => Verdict::Unexpected,
                None => self.judge(row, Record::Absent(absent)),
            };
            if verdict == Verdict::Missing {
                let aggregate = Some(&event).filter(|_| self.config.outbox.ordered);
                let aggregate =
                    aggregate.map(|it| (it.aggregate_type.as_deref(), it.aggregate_id.as_deref()));
                self.outcome.missing.add(page.table, row, aggregate, expected, is_filtered[at]);
                self.outcome.events.push((event, page.table, row.id.clone().unwrap_or_default()));
            }
            self.count(row, expected, verdict);
        }
        let events = &mut self.outcome.events;
        events.sort_by(|(one, ..), (other, ..)| one.time.cmp(&other.time));
        events.drain(..events.len().saturating_sub(self.limit));
        Ok(())
    }

    fn judge(&self, row: &ScannedRow, record: Record) -> Verdict {
        judge(&Evidence { age: row.age, skew_us: self.skew_us, record })
    }

    fn count(&mut self, row: &ScannedRow, expected: &Expected, verdict: Verdict) {
        let outcome = &mut self.outcome;
        let (counts, reason) = match verdict {
            Verdict::Handled => return outcome.handled += 1,
            Verdict::Missing => return,
            Verdict::Unexpected => return outcome.missing.avoid(row),
            Verdict::Waiting(reason) | Verdict::Unconfirmed(reason) => (&mut outcome.waiting, reason),
            Verdict::Unknown(reason) => (&mut outcome.unknown, reason),
        };
        counts.add(reason);
        outcome.missing.avoid(row);
        if !verdict.is_accounted_for() {
            outcome.unproven.add(reason);
            if (self.is_strict || reason == Reason::ProbablyLost)
                && outcome.unproven_events.len() < self.limit
            {
                let message_id = expected.messages.first().map(|message| message.id.clone());
                outcome.unproven_events.push(Unproven { id: row.id.clone(), message_id, reason });
            }
        }
    }
}

/// `sha256` is the hash of the event's body.
fn present(trace: &InboxTrace, sha256: Option<[u8; 32]>) -> Record {
    let has_other_body = trace.sha256.zip(sha256).is_some_and(|(handled, own)| handled != own);
    Record::Present { state: trace.state, completed_us: trace.completed_us, has_other_body }
}
