//! Collects the evidence for each event and has it judged, one page at a time.
//!
//! Each row becomes a [`Candidate`], whose messages are looked up in the inbox. Only an event that the inbox lacks is
//! examined further, and becomes a [`Case`].

pub mod doubts;
mod examination;
mod expected;
pub(crate) mod holding;
pub mod inbox;
pub mod missing;
pub mod outcome;
pub mod preconditions;
pub mod reason;
pub mod subject;
mod verdict;

use std::time::{Duration, Instant};

use postrider_config::Config;
use postrider_postgres::Admin;

use self::doubts::Doubts;
use self::examination::{Case, Examiner};
use self::expected::{Candidate, Subscription};
use self::holding::Holding;
use self::inbox::{Inbox, Traces};
use self::outcome::{LeftOut, Outcome, Shown};
use self::subject::Subject;
use self::verdict::{Absent, Evidence, Record, Verdict, judge};
use crate::events::wanted_ids::WantedIds;
use crate::evidence::scan::{Page, Scan};
use crate::inbox::{InboxState, InboxTrace, Retained};

const GRACE_POLL: Duration = Duration::from_millis(250);

/// The limit of [`expected::Expected::bytes`] for the events that are examined together. A page of ordinary events is below it.
const EXAMINED_BYTES: usize = 16 << 20;

/// What a comparison selects beyond its scan, and how much it keeps.
#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    /// The values of `--id`. The outcome lists those that select no row.
    pub ids: &'a [String],
    /// The values of `--type`.
    pub types: &'a [String],
    /// The largest number of missing events, and of unproven ones, that the outcome names.
    pub limit: usize,
    /// How long to wait for an event that the consumer has not completed.
    pub grace: Duration,
}

/// Compares the pages of one scan with one consumer's inbox.
pub struct Comparison<'a> {
    config: &'a Config,
    limit: usize,
    subject: &'a Subject<'a>,
    scan: &'a Scan<'a>,
    inbox: &'a Inbox<'a>,
    subscription: Subscription<'a>,
    examiner: Examiner<'a>,
    skew_us: i64,
    /// Until this time, the comparison waits for an event that the consumer has not completed.
    grace_until: Instant,
    ids: WantedIds,
    doubts: Doubts,
    outcome: Outcome,
}

impl<'a> Comparison<'a> {
    /// Reads the difference between the clocks of the two databases.
    pub async fn begin(
        admin: &'a Admin,
        config: &'a Config,
        options: Options<'a>,
        subject: &'a Subject<'a>,
        scan: &'a Scan<'a>,
        inbox: &'a Inbox<'a>,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            config,
            limit: options.limit,
            subject,
            scan,
            inbox,
            subscription: Subscription::new(config, subject, options.types),
            examiner: Examiner::new(admin, config, scan),
            skew_us: inbox.lookup.clock_skew_us(admin).await?,
            grace_until: Instant::now() + options.grace,
            ids: WantedIds::new(options.ids),
            doubts: Doubts::default(),
            outcome: Outcome::default(),
        })
    }

    pub(crate) fn holding(&mut self) -> &mut Holding {
        &mut self.outcome.holding
    }

    /// Returns the result for the pages that were added.
    pub fn finish(self) -> Outcome {
        let received = self.outcome.left_out.as_ref().map(|it| &*it.message_id);
        let doubts = self.doubts.explain(&self.subscription, self.inbox.lookup.sources(), received);
        Outcome { doubts, absent_ids: self.ids.missing(), ..self.outcome }
    }

    /// Judges the events of one page.
    pub async fn add(&mut self, page: &Page) -> anyhow::Result<()> {
        let candidates = self.scan.read(page, |outbox_row, row, now_us| {
            self.subscription.expected(outbox_row, &row, now_us).map(|expected| Candidate { row, expected })
        });
        let candidates = candidates.await?.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        self.doubts.has_moved_rows |= self.scan.is_keyless(page) && (candidates.len() as u64) < page.rows;
        for candidate in &candidates {
            self.doubts.observe(candidate);
            self.ids.note(candidate.row.id.as_deref());
        }
        let (wanted, rejected): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|it| it.expected.is_wanted);
        self.add_rejected(&rejected).await?;
        let mut absent = self.add_present(wanted).await?;
        while !absent.is_empty() {
            let mut bytes = 0;
            let fitting = absent.iter().take_while(|candidate| {
                bytes += candidate.expected.bytes;
                bytes <= EXAMINED_BYTES
            });
            let events = fitting.count().max(1);
            self.add_absent(page, absent.drain(..events).collect()).await?;
        }
        Ok(())
    }

    /// Looks for an event that the consumer has received, although the options leave it out.
    async fn add_rejected(&mut self, rejected: &[Candidate]) -> anyhow::Result<()> {
        if self.outcome.left_out.is_none() {
            let traces = self.traces(rejected).await?;
            let messages =
                rejected.iter().flat_map(|it| it.expected.messages.iter().map(move |message| (it, message)));
            let received =
                messages.filter(|(_, message)| traces.get(&message.id).is_some_and(|it| it.is_received));
            self.outcome.left_out =
                received.min_by_key(|&(_, message)| &message.id).map(|(candidate, message)| LeftOut {
                    message_id: message.id.clone(),
                    event_type: candidate.row.event_type.clone(),
                    route: message.rejected_route.clone(),
                });
        }
        Ok(())
    }

    /// Counts the events that the inbox has, and returns the others.
    async fn add_present(&mut self, wanted: Vec<Candidate>) -> anyhow::Result<Vec<Candidate>> {
        let traces = self.settled_traces(&wanted).await?;
        let mut absent = Vec::new();
        for candidate in wanted {
            let messages = candidate.expected.messages.iter();
            match messages.filter_map(|it| Some((traces.get(&it.id)?, it.sha256))).max() {
                Some((trace, sha256)) => {
                    let verdict = self.judge(&candidate, present(trace, sha256));
                    self.outcome.count(&candidate, verdict, self.limit);
                    let found = &mut self.outcome.holding.found;
                    found.handled_us = found.handled_us.max(trace.completed_us);
                }
                None => absent.push(candidate),
            }
        }
        Ok(absent)
    }

    /// Counts the events that the inbox lacks.
    async fn add_absent(&mut self, page: &Page, absent: Vec<Candidate>) -> anyhow::Result<()> {
        let rows = absent.len();
        let cases = self.examiner.examine(page, absent).await?;
        self.doubts.has_moved_rows |= self.scan.is_keyless(page) && cases.len() < rows;
        // A stored message's id differs from its row's if it was corrected, or if the configuration has changed.
        let stored = cases.iter().map(|case| &case.event).filter(|event| event.stored_at.is_some());
        let stored_ids: Vec<_> = stored.filter_map(|event| event.message_id.as_deref()).collect();
        let traces = self.inbox.traces(stored_ids).await?;
        let retained = self.inbox.lookup.retained().await?;
        for case in cases {
            match self.judge_case(&case, &traces, retained) {
                Verdict::Missing => self.add_missing(page.table, case),
                verdict => self.outcome.count(&case.candidate, verdict, self.limit),
            }
        }
        self.outcome.keep_latest(self.limit);
        Ok(())
    }

    fn add_missing(&mut self, table: usize, Case { candidate, event, .. }: Case) {
        self.outcome.holding.add(&candidate.row, Verdict::Missing);
        let other_exchange = self.subscription.other_exchange(&event.routes);
        let is_apart = other_exchange.is_some() && self.subject.replay_queue().is_some();
        self.outcome.missing.add(table, &candidate, is_apart);
        self.outcome.note_exchange(other_exchange);
        self.outcome.shown.push(Shown { event, id: candidate.row.id.unwrap_or_default() });
    }

    async fn traces(&self, candidates: &[Candidate]) -> anyhow::Result<Traces> {
        let ids: Vec<_> = candidates.iter().flat_map(|it| &it.expected.messages).map(|it| &*it.id).collect();
        Ok(self.inbox.traces(ids).await?)
    }

    /// Like [`Self::traces`], but waits for the events that may be on their way.
    async fn settled_traces(&self, candidates: &[Candidate]) -> anyhow::Result<Traces> {
        loop {
            let traces = self.traces(candidates).await?;
            let is_settled = |candidate: &Candidate| {
                let mut found = candidate.expected.messages.iter().filter_map(|it| traces.get(&it.id));
                found.any(|trace| trace.state >= InboxState::Deferred)
            };
            if Instant::now() >= self.grace_until || candidates.iter().all(is_settled) {
                return Ok(traces);
            }
            tokio::time::sleep(GRACE_POLL).await;
        }
    }

    /// `traces` has the inbox's records of the stored messages.
    fn judge_case(&self, case: &Case, traces: &Traces, retained: Option<Retained>) -> Verdict {
        let Case { candidate, event, examined, .. } = case;
        if let Some(trace) = event.message_id.as_ref().and_then(|id| traces.get(id)) {
            return self.judge(candidate, present(trace, None));
        }
        let is_for_others =
            !event.routes.is_empty() && !event.routes.iter().any(|route| self.subscription.has_route(route));
        if is_for_others && candidate.expected.lacks_route {
            return Verdict::Unexpected;
        }
        let absent = Absent {
            state: event.state,
            standing: examined.standing,
            is_stored: event.stored_at.is_some(),
            is_stored_for_others: event.stored_at.is_some() && is_for_others,
            has_other_messages: candidate.expected.has_other_messages,
            is_outstanding: examined.is_outstanding,
            is_cancelled: case.is_cancelled,
            has_id: candidate.row.id.as_ref().is_some_and(|id| !id.is_empty()),
            has_filter: !self.config.outbox.only.is_empty(),
            may_have_changed: examined.may_have_changed,
            due_us: candidate.expected.due_us,
            now_us: case.now_us,
            retained,
        };
        self.judge(candidate, Record::Absent(absent))
    }

    fn judge(&self, candidate: &Candidate, record: Record) -> Verdict {
        judge(&Evidence { age: candidate.row.age, skew_us: self.skew_us, record })
    }
}

/// `sha256` is the hash of the event's body.
fn present(trace: &InboxTrace, sha256: Option<[u8; 32]>) -> Record {
    let has_other_body = trace.sha256.zip(sha256).is_some_and(|(handled, own)| handled != own);
    Record::Present { state: trace.state, completed_us: trace.completed_us, has_other_body }
}
