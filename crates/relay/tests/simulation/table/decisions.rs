//! Extends the model of the quarantine table with `postrider.decide`, and with the tasks that follow its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;

use postrider_relay::quarantine::task::{Erasures, Refresh, RequestRow, TaskOutput};
use postrider_relay::quarantine::{AggregateHash, NewRow, RowCause};
use postrider_relay::{AggregateKey, Lsn, Position};

use super::{Row, State, Table};
use crate::wal::{Command, Event, Wal};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Retry,
    Park,
    Discard,
    Cancel,
    Erase,
}

impl Action {
    /// The states that the action applies to, the new state, and the verb of its request.
    fn transition(self) -> (&'static [State], State, &'static str) {
        use State::{Discarded, Parked, Released, Scheduled, Waiting};
        match self {
            Self::Retry => (&[Parked, Scheduled], Released, "retry"),
            Self::Park => (&[Released], Parked, "park"),
            Self::Discard => (&[Parked, Released], Discarded, "discard"),
            Self::Cancel => (&[Scheduled], Discarded, "discard"),
            Self::Erase => (&[Parked, Released, Waiting, Scheduled], Discarded, "discard"),
        }
    }
}

/// What the database knows about decisions.
#[derive(Debug, Default)]
pub(crate) struct Decisions {
    /// The column `last_decision`.
    pub(crate) last: i64,
    /// The column `decisions_seen`.
    seen: i64,
    unsettled: Vec<i64>,
    /// The requests that announce the decisions.
    pub(crate) requests: Vec<RequestRow>,
    /// The decisions whose commands are still waiting for the relay, with their rows.
    pub(crate) awaited: BTreeMap<i64, Vec<Position>>,
    /// For each erasure, the number of its events that the relay has recorded as delivered.
    delivered: BTreeMap<i64, usize>,
    /// That number as each command has read it when its wait ended.
    pub(crate) reported: BTreeMap<i64, usize>,
    /// Each aggregate that was discarded as a whole, the end of the WAL at that time, and the decision.
    discarded: Vec<(AggregateHash, Lsn, i64)>,
    /// The member `erasure` of each request that has one.
    pub(crate) erasures: BTreeMap<i64, String>,
    /// The events that those have selected.
    erased: BTreeSet<Position>,
}

impl Decisions {
    /// The session has ended, and with it the wait of the commands.
    pub(crate) fn start_session(&mut self) {
        (self.seen, self.unsettled) = (self.last, Vec::new());
        self.awaited.clear();
    }

    pub(crate) fn is_erased(&self, event: Position) -> bool {
        self.erased.contains(&event)
    }

    pub(crate) fn erasures_after(&self, id: i64) -> Erasures {
        Erasures::parse(&self.erasures.range(id + 1..).map(|(_, text)| text.clone()).collect::<Vec<_>>())
    }

    /// Returns the rows that a task omits, and those that it stores.
    pub(crate) fn omit_erased(&self, rows: &[NewRow]) -> (Vec<NewRow>, Vec<NewRow>) {
        let unseen = self.erasures_after(self.seen);
        rows.iter().cloned().partition(|row| row.is_omitted(&unseen))
    }

    /// Whether the command that stopped this row has yet to report its result.
    pub(crate) fn is_awaited(&self, row: Position) -> bool {
        self.awaited.values().any(|rows| rows.contains(&row))
    }
}

fn hex(key: &AggregateHash) -> String {
    key.0.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

impl Table {
    /// Changes the rows, and commits the request that announces the change.
    pub(crate) fn decide(
        &mut self,
        id: u32,
        action: Action,
        keys: &[AggregateHash],
        positions: &[Position],
        wal: &mut Wal,
    ) {
        let ((old_states, new_state, verb), number) = (action.transition(), i64::from(id));
        let (now_us, decisions) = (self.database.now_us, &mut self.database.decisions);
        let (mut changed, mut may_be_loaded) = (Vec::new(), false);
        for (at, row) in &mut self.rows {
            let is_in_aggregate =
                row.is_undelivered() && row.order_key().is_some_and(|key| keys.contains(&key));
            if !(is_in_aggregate || positions.contains(at)) || !old_states.contains(&row.state) {
                continue;
            }
            may_be_loaded |= matches!(row.state, State::Released | State::Waiting)
                || row.state == State::Scheduled && row.due_us <= Some(now_us)
                || row.decision.is_some_and(|id| id > decisions.seen || decisions.unsettled.contains(&id));
            (row.state, row.decision, row.is_held) = (new_state, Some(number), action == Action::Park);
            changed.push(*at);
        }
        let argument = format!(
            r#"{{"slot": "postrider", "applied": {}, "aggregates": {:?}, "positions": {:?}}}"#,
            changed.len(),
            keys.iter().map(hex).collect::<Vec<_>>(),
            positions.iter().map(ToString::to_string).collect::<Vec<_>>()
        );
        if may_be_loaded && action != Action::Retry {
            decisions.awaited.insert(number, changed);
        }
        if action == Action::Discard {
            decisions.discarded.extend(keys.iter().map(|key| (*key, Lsn(wal.end), number)));
        }
        self.announce(Command { id, verb, argument }, wal);
    }

    /// Commits the erasure of one event or of its whole aggregate, and returns the events that it selects.
    pub(crate) fn erase_unstored(
        &mut self,
        id: u32,
        event: Event,
        is_whole: bool,
        wal: &mut Wal,
    ) -> Vec<(Position, Event)> {
        let selection = if is_whole {
            let key = AggregateHash::of(&AggregateKey::new("order", &event.aggregate.to_string()));
            format!(r#""ids": [], "aggregates": ["{}"]"#, hex(&key))
        } else {
            format!(r#""ids": ["{}:{}"], "aggregates": []"#, event.aggregate, event.seq)
        };
        let erasure = format!(r#"{{{selection}, "before": "{}"}}"#, Lsn(wal.end));
        let is_selected =
            |other: &Event| other.aggregate == event.aggregate && (is_whole || other.seq == event.seq);
        let selected: Vec<_> = wal.events().filter(|(_, other)| is_selected(other)).collect();
        let decisions = &mut self.database.decisions;
        decisions.erased.extend(selected.iter().map(|(at, _)| *at));
        let unstored = selected.iter().map(|(at, _)| *at).filter(|at| !self.rows.contains_key(at));
        decisions.awaited.insert(id.into(), unstored.collect());
        let argument = format!(r#"{{"slot": "postrider", "applied": 0, "erasure": {erasure}}}"#);
        decisions.erasures.insert(id.into(), erasure);
        self.announce(Command { id, verb: "discard", argument }, wal);
        selected
    }

    fn announce(&mut self, command: Command, wal: &mut Wal) {
        let (decisions, id) = (&mut self.database.decisions, command.id.into());
        let (verb, argument, by) = (command.verb.to_owned(), command.argument.clone(), "operator".to_owned());
        decisions.last = id;
        decisions.requests.push(RequestRow { id, verb, argument, by });
        wal.commit_with(Vec::new(), Some(command));
    }

    pub(crate) fn refresh(&mut self, refresh: &Refresh) -> TaskOutput {
        let Refresh { decision, seen, unsettled, delivered, .. } = refresh;
        let decisions = &mut self.database.decisions;
        (decisions.seen, decisions.unsettled) = (*seen, unsettled.clone());
        let request = &decision.command.request;
        if *delivered > 0 {
            decisions.delivered.entry(request.id).or_insert(*delivered);
        }
        decisions.awaited.retain(|id, _| {
            let is_awaited = id > seen || unsettled.contains(id);
            if !is_awaited {
                decisions.reported.insert(*id, decisions.delivered.get(id).copied().unwrap_or_default());
            }
            is_awaited
        });
        let of_rows = request.positions.iter().filter_map(|at| self.rows.get(at)?.order_key());
        let keys: BTreeSet<_> = of_rows.chain(request.aggregates.iter().copied()).collect();
        let is_released = |key| self.head(key).map(|(_, state)| state == State::Released);
        TaskOutput::Refreshed(keys.into_iter().map(|key| (key, is_released(key))).collect())
    }

    pub(crate) fn head(&self, key: AggregateHash) -> Option<(Position, State)> {
        let head = self.rows.iter().find(|(_, row)| row.is_undelivered() && row.order_key() == Some(key));
        head.map(|(at, row)| (*at, row.state))
    }

    /// The discarded aggregates whose followers the slot may still send.
    pub(crate) fn discarded_aggregates(
        &self,
        slot: Lsn,
    ) -> impl Iterator<Item = (AggregateHash, Range<Position>)> {
        self.database.decisions.discarded.iter().filter(move |(_, end, _)| *end > slot).map(
            move |&(key, end, id)| {
                let is_own = |row: &Row| {
                    row.state == State::Discarded && row.decision == Some(id) && row.order_key() == Some(key)
                };
                let first = self.rows.iter().find(|(at, row)| at.commit_lsn >= slot && is_own(row));
                (key, first.map_or_default(|(at, _)| *at)..Position { commit_lsn: end, index: 0 })
            },
        )
    }

    /// Gives new rows the state of their aggregates, and returns the aggregates that this has released.
    pub(crate) fn follow_heads(&mut self, new: &[NewRow]) -> Vec<AggregateHash> {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for stored in new {
            let row = self.rows.get_mut(&stored.position).expect("it was just stored");
            let Some(key) = row.order_key() else { continue };
            let mut discarded = self.database.decisions.discarded.iter();
            let decision =
                discarded.find(|(other, end, _)| *other == key && stored.position.commit_lsn < *end);
            if let Some((.., id)) = decision.filter(|_| row.is_undelivered()) {
                (row.state, row.decision) = (State::Discarded, Some(*id));
            }
            by_key.entry(key).or_default().push(stored);
        }
        let mut released = Vec::new();
        for (key, new) in by_key {
            let Some((first, state)) = self.head(key) else { continue };
            let is_orphan =
                |row: &&NewRow| row.position == first && row.cause == RowCause::Follower && !row.released;
            let state = if new.iter().any(is_orphan) { State::Released } else { state };
            if new.iter().any(|row| row.released != (state == State::Released)) {
                let rows =
                    self.rows.values_mut().filter(|row| row.is_undelivered() && row.order_key() == Some(key));
                rows.for_each(|row| row.state = state);
                released.extend((state == State::Released).then_some(key));
            }
        }
        released
    }
}
