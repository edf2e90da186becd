//! Extends the model of the quarantine table with `postrider.decide`, and with the tasks that follow its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;

use postrider_relay::quarantine::AggregateHash;
use postrider_relay::quarantine::task::{Refresh, RequestRow, RowCause, RowToStore, TaskOutput};
use postrider_relay::{Lsn, Position};

use super::{Row, State, Table};
use crate::wal::{Command, Wal};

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
    /// Each aggregate that was discarded as a whole, the end of the WAL at that time, and the decision.
    discarded: Vec<(AggregateHash, Lsn, i64)>,
}

impl Decisions {
    /// The session has ended, and with it the wait of the commands.
    pub(crate) fn start_session(&mut self) {
        (self.seen, self.unsettled) = (self.last, Vec::new());
        self.awaited.clear();
    }

    /// Whether the command that stopped this row has yet to report its result.
    pub(crate) fn is_awaited(&self, row: Position) -> bool {
        self.awaited.values().any(|rows| rows.contains(&row))
    }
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
        let hex = |key: &AggregateHash| {
            key.0.iter().fold(String::new(), |mut text, byte| {
                write!(text, "{byte:02x}").unwrap();
                text
            })
        };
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
        decisions.last = number;
        let by = "operator".to_owned();
        decisions.requests.push(RequestRow {
            id: number,
            verb: verb.to_owned(),
            argument: argument.clone(),
            by,
        });
        wal.commit_with(Vec::new(), Some(Command { id, verb, argument }));
    }

    pub(crate) fn refresh(&mut self, refresh: &Refresh) -> TaskOutput {
        let Refresh { decision, seen, unsettled, .. } = refresh;
        let decisions = &mut self.database.decisions;
        (decisions.seen, decisions.unsettled) = (*seen, unsettled.clone());
        decisions.awaited.retain(|id, _| id > seen || unsettled.contains(id));
        let request = &decision.command.request;
        let of_rows = request.positions.iter().filter_map(|at| self.rows.get(at)?.order_key());
        let keys: BTreeSet<_> = of_rows.chain(request.aggregates.iter().copied()).collect();
        let is_released = |key| self.head(key).map(|(_, state)| state == State::Released);
        TaskOutput::Refreshed(keys.into_iter().map(|key| (key, is_released(key))).collect())
    }

    fn head(&self, key: AggregateHash) -> Option<(Position, State)> {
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
                (key, first.map(|(at, _)| *at).unwrap_or_default()..Position { commit_lsn: end, index: 0 })
            },
        )
    }

    /// Gives new rows the state of their aggregates, and returns the aggregates that this has released.
    pub(crate) fn follow_heads(&mut self, new: &[RowToStore]) -> Vec<AggregateHash> {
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
            let is_orphan = |row: &&RowToStore| {
                row.position == first && row.cause == Some(RowCause::Follower) && !row.released
            };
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
