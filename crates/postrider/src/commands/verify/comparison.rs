//! Counts the events, one page at a time. Only those that the inbox lacks are examined as `find` does, which costs far more.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};

use postrider_postgres::Admin;
use postrider_postgres::internal::FoundRow;
use postrider_postgres::internal::operator::{InboxLookup, InboxState, Page, Scan, ScannedRow, Standing};

use super::expected::{Expected, Subscription};
use super::fix::{Fix, Missing};
use crate::cli::Verify;
use crate::commands::find::events::{self, RowReader};
use crate::commands::find::{Event, State, outstanding_events};
use crate::config::Config;

/// How an expected event counts. The texts complete a phrase such as "3 deferred".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Handled,
    Waiting(&'static str),
    Missing,
    Unknown(&'static str),
}

pub(super) const PRUNED: &str = "possibly pruned from the inbox";

impl From<InboxState> for Verdict {
    fn from(state: InboxState) -> Self {
        match state {
            InboxState::Completed => Self::Handled,
            InboxState::Deferred => Self::Waiting("deferred"),
            InboxState::Failed => Self::Waiting("failed"),
            InboxState::Begun => Self::Waiting("in progress"),
        }
    }
}

/// The result of a comparison.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) handled: u64,
    pub(super) waiting: BTreeMap<&'static str, u64>,
    pub(super) unknown: BTreeMap<&'static str, u64>,
    /// All missing events.
    pub(super) fix: Fix,
    /// The latest missing events, up to `--limit`.
    pub(super) events: Vec<Event>,
}

pub(super) struct Comparison<'a> {
    admin: &'a Admin,
    config: &'a Config,
    scan: &'a Scan<'a>,
    inbox: &'a InboxLookup<'a>,
    subscription: Subscription<'a>,
    reader: RowReader,
    limit: usize,
    /// This becomes false if the relay at `http.listen` does not answer, so that later pages do not wait for it.
    asks_relay: Cell<bool>,
    outcome: Outcome,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        admin: &'a Admin,
        config: &'a Config,
        args: &'a Verify,
        scan: &'a Scan<'a>,
        inbox: &'a InboxLookup<'a>,
    ) -> Self {
        Self {
            admin,
            config,
            scan,
            inbox,
            subscription: Subscription::new(config, &args.bind),
            reader: RowReader::new(config, false),
            limit: args.limit as usize,
            asks_relay: Cell::new(true),
            outcome: Outcome::default(),
        }
    }

    pub(super) fn finish(mut self) -> Outcome {
        if self.scan.table_without_times().is_some() {
            self.outcome.fix.forbid_period();
        }
        self.outcome
    }

    pub(super) async fn add(&mut self, page: &Page) -> anyhow::Result<()> {
        let rows = self
            .scan
            .read(page, |row, scanned, now_us| (scanned, self.subscription.expected(row, now_us)))
            .await?;
        let mut wanted = Vec::new();
        for (row, expected) in rows {
            match expected? {
                Some(expected) => wanted.push((row, expected)),
                None => self.count(&row, None),
            }
        }
        let ids: Vec<_> =
            wanted.iter().flat_map(|(_, expected)| &expected.message_ids).map(String::as_str).collect();
        let states = self.inbox.states(&ids).await?;
        let mut absent = HashMap::new();
        for (row, expected) in wanted {
            match expected.message_ids.iter().filter_map(|id| states.get(id)).max() {
                Some(state) => self.count(&row, Some((*state).into())),
                None => drop(absent.insert(row.key.clone(), (row, expected))),
            }
        }
        if absent.is_empty() { Ok(()) } else { self.add_absent(page, &absent).await }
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
        let mapped = mapped.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        let is_filtered: Vec<_> = mapped.iter().map(|row| row.is_filtered).collect();
        let mut events = events::collect(self.admin, self.config, &found, mapped, false).await?;
        events.retain(|event| event.in_outbox);
        // A stored message has another id than its row if it was corrected, or if the configuration has changed.
        let stored = events.iter().filter(|event| event.stored_at.is_some());
        let stored_ids: Vec<_> = stored.filter_map(|event| event.message_id.as_deref()).collect();
        let states = self.inbox.states(&stored_ids).await?;
        let may_be_pruned = self.inbox.pruned().await?;

        for (at, event) in events.into_iter().enumerate() {
            let (found_row, examined) = (&found.rows[at], &examined[at]);
            let (row, expected) = &absent[&examined.key];
            let is_for_others = expected.lacks_key
                && !event.routes.is_empty()
                && !event.routes.iter().any(|route| self.subscription.matches(&route.routing_key));
            let verdict = match event.message_id.as_ref().and_then(|id| states.get(id)) {
                Some(state) => Some((*state).into()),
                None if is_for_others => None,
                None => judge(&Absent {
                    state: event.state,
                    is_stored: event.stored_at.is_some(),
                    standing: examined.standing,
                    row: found_row,
                    due_us: expected.due_us,
                    now_us: found.now_us,
                    has_filter: !self.config.outbox.only.is_empty(),
                    may_be_pruned: may_be_pruned(examined.earliest_us),
                }),
            };
            if verdict == Some(Verdict::Missing) {
                let id = found_row.id.as_deref().unwrap_or_default();
                let missing =
                    Missing { id, inserted_us: found_row.inserted_us, is_filtered: is_filtered[at] };
                self.outcome.fix.add_missing(row, expected, &missing);
                self.outcome.events.push(event);
            } else if event.state != State::Filtered {
                self.count(row, verdict);
            }
        }
        let events = &mut self.outcome.events;
        events.sort_by(|one, other| one.time.cmp(&other.time));
        events.drain(..events.len().saturating_sub(self.limit));
        Ok(())
    }

    /// Counts an event that is not missing. It has no verdict if the consumer is not to get it.
    fn count(&mut self, row: &ScannedRow, verdict: Option<Verdict>) {
        let Outcome { handled, waiting, unknown, fix, .. } = &mut self.outcome;
        match verdict {
            Some(Verdict::Handled) => return *handled += 1,
            Some(Verdict::Waiting(why)) => *waiting.entry(why).or_default() += 1,
            Some(Verdict::Unknown(why)) => *unknown.entry(why).or_default() += 1,
            Some(Verdict::Missing) | None => {}
        }
        fix.avoid(row);
    }
}

/// What is known about an event of which the inbox has no trace.
struct Absent<'a> {
    state: State,
    is_stored: bool,
    standing: Standing,
    row: &'a FoundRow,
    due_us: Option<i64>,
    now_us: i64,
    has_filter: bool,
    may_be_pruned: bool,
}

/// Returns `None` if the event is not expected.
fn judge(event: &Absent<'_>) -> Option<Verdict> {
    let is_cancelled =
        event.row.cancelled_us.zip(event.due_us).is_some_and(|(cancelled_us, due_us)| cancelled_us < due_us);
    Some(match (event.state, event.standing) {
        (State::Cancelled | State::Discarded | State::Filtered, _) => return None,
        // `find` cannot say whether such an event was sent in spite of its cancellation.
        (State::Unknown, _) if is_cancelled || event.is_stored => return None,
        (State::Waiting, _) => Verdict::Waiting("spilled"),
        (State::Scheduled, _) => Verdict::Waiting("scheduled"),
        (State::Quarantined, _) => Verdict::Waiting("quarantined"),
        (State::Pending, _) | (State::Unknown, Standing::Ahead) => Verdict::Waiting("pending"),
        _ if event.may_be_pruned => Verdict::Unknown(PRUNED),
        _ if event.row.id.as_deref().is_none_or(str::is_empty) => Verdict::Unknown("without an id"),
        _ if event.is_stored => Verdict::Missing,
        (_, Standing::Older) => Verdict::Unknown("possibly older than the relay"),
        (_, Standing::Updated) if event.has_filter => Verdict::Unknown("possibly filtered before an update"),
        _ if event.due_us.is_some_and(|due_us| due_us > event.now_us) => {
            Verdict::Unknown("not due, and not stored")
        }
        _ => Verdict::Missing,
    })
}
