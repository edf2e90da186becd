//! What a consumer is owed: one entry for each period in which a pattern was bound. Nothing here does I/O.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

/// What the database records of a `[[consumer]]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The consumer's name in its inbox.
    pub name: String,
    /// Its queue, or the common part of its partitions' names.
    pub queue: String,
    /// The exchange to which the queue is bound, unless that is the relay's.
    pub exchange: Option<String>,
    /// The patterns with which it is bound.
    pub bindings: Vec<String>,
    /// The number of its partitions.
    pub partitions: Option<NonZeroU16>,
    /// Whether commands can read its inbox.
    pub has_inbox: bool,
}

/// A row of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The section when it was last applied.
    pub description: Description,
    /// Its present and past patterns. It has none if it has never been applied.
    pub patterns: Vec<Owed>,
    /// Distinguishes this relay's bindings from those of another that describes the same queue. Save the record before binding.
    pub owner: String,
    /// Why it held back the last attempt to prune, such as "lacks 3 old events".
    pub holds_back: Option<String>,
}

/// One period of one pattern. The times are in microseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Owed {
    /// See [`Description::exchange`].
    pub exchange: Option<String>,
    /// The binding key.
    pub pattern: String,
    /// The start, or `None` for all retained events.
    pub since_us: Option<i64>,
    /// The end, once the pattern has been removed.
    pub until_us: Option<i64>,
    /// How far its binding has come.
    pub state: State,
}

/// The state of a pattern's binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The binding may exist. Nothing is owed until it certainly does.
    Binding,
    /// `consumers start` sends its past events, and then binds it.
    AwaitsHistory,
    /// It was bound, and `consumers start` is sending its events again.
    Refilling,
    /// It receives new events.
    Bound,
    /// Its period has ended, but the binding may still exist.
    Unbinding,
    /// Its binding has been removed.
    Ended,
}

impl Owed {
    /// An open period of a pattern of the section.
    pub fn new(section: &Description, pattern: &str, since_us: Option<i64>, state: State) -> Self {
        Self {
            exchange: section.exchange.clone(),
            pattern: pattern.to_owned(),
            since_us,
            until_us: None,
            state,
        }
    }

    /// Whether the period has no end yet.
    pub fn is_open(&self) -> bool {
        self.until_us.is_none()
    }

    /// Whether only `consumers start` may bind the pattern.
    pub fn awaits_history(&self) -> bool {
        matches!(self.state, State::AwaitsHistory | State::Refilling)
    }

    /// Whether the period contains no time at all.
    pub fn is_empty(&self) -> bool {
        self.state == State::Binding || self.until_us.is_some_and(|until_us| self.since_us >= Some(until_us))
    }

    /// Whether the period contains the time at which an event was written or fell due. An event without a time belongs to the
    /// open periods, because a removed pattern would otherwise owe all future events.
    pub fn includes(&self, sent_us: Option<i64>) -> bool {
        let contains = |us| self.since_us <= Some(us) && self.until_us.is_none_or(|until_us| us < until_us);
        !self.is_empty() && sent_us.map_or(self.is_open(), contains)
    }

    /// The earliest start, or `None` if all retained events or no events are owed.
    pub fn earliest(patterns: &[Self]) -> Option<i64> {
        patterns.iter().filter(|owed| !owed.is_empty()).map(|owed| owed.since_us).min().flatten()
    }
}

/// The columns `started` and `since`, which release 0.14.0 has in place of the periods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) is_started: bool,
    pub(super) since_us: Option<i64>,
}

impl Record {
    /// The patterns of `section` that have no open period.
    pub fn lacking<'a>(&self, section: &'a Description) -> Vec<&'a str> {
        let mut lacking = Vec::new();
        for pattern in section.bindings.iter().map(String::as_str) {
            let is_own =
                |owed: &Owed| owed.is_open() && owed.exchange == section.exchange && owed.pattern == pattern;
            if !self.patterns.iter().any(is_own) && !lacking.contains(&pattern) {
                lacking.push(pattern);
            }
        }
        lacking
    }

    /// Records the section. Those of its patterns that owe nothing yet are owed all retained events.
    pub fn owe_history(&mut self, section: &Description) {
        self.patterns.retain(|owed| {
            owed.state != State::Binding
                || owed.exchange != section.exchange
                || !section.bindings.contains(&owed.pattern)
        });
        self.add_lacking(section, None, State::AwaitsHistory);
        self.description = section.clone();
    }

    /// Notes that the bound patterns are about to be unbound, and their events sent again.
    pub fn begin_refill(&mut self) {
        for owed in self.patterns.iter_mut().filter(|owed| owed.state == State::Bound) {
            owed.state = State::Refilling;
        }
    }

    /// Notes that the history has been sent, and its patterns bound.
    pub fn finish_fill(&mut self) {
        for owed in self.patterns.iter_mut().filter(|owed| owed.awaits_history()) {
            owed.state = State::Bound;
        }
    }

    /// Opens a period for each pattern of `section` that has none.
    pub fn add_lacking(&mut self, section: &Description, since_us: Option<i64>, state: State) {
        let lacking = self.lacking(section);
        self.patterns.extend(lacking.into_iter().map(|pattern| Owed::new(section, pattern, since_us, state)));
    }

    pub(super) fn summary(&self) -> Summary {
        Summary {
            is_started: self.patterns.iter().any(|owed| owed.state == State::Bound)
                && !self.patterns.iter().any(Owed::awaits_history),
            since_us: Owed::earliest(&self.patterns),
        }
    }

    /// Adds what a command of release 0.14.0 has written, which can happen during an upgrade. The consumer is never owed less
    /// afterwards. A pattern that such a command has removed stays open, because the time of the removal is unknown.
    pub(super) fn merge(&mut self, stored: Summary) {
        if self.patterns.is_empty() && !stored.is_started {
            return;
        }
        let own = self.summary();
        for owed in self.patterns.iter_mut().filter(|owed| owed.is_open()) {
            match (own.is_started, stored.is_started, owed.state) {
                (false, true, State::Binding) => {
                    (owed.state, owed.since_us) = (State::Bound, stored.since_us);
                }
                (false, true, _) => owed.state = State::Bound,
                (true, false, State::Bound) => owed.state = State::AwaitsHistory,
                _ => {}
            }
            if stored.since_us < own.since_us {
                owed.since_us = stored.since_us;
            }
        }
        let state = if stored.is_started { State::Bound } else { State::AwaitsHistory };
        self.add_lacking(&self.description.clone(), stored.since_us, state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(bindings: &[&str], before: &[Owed], is_started: bool, since_us: Option<i64>) -> Vec<Owed> {
        let description = Description {
            name: "billing".to_owned(),
            queue: "billing".to_owned(),
            exchange: None,
            bindings: bindings.iter().map(ToString::to_string).collect(),
            partitions: None,
            has_inbox: true,
        };
        let mut record =
            Record { description, patterns: before.to_vec(), owner: String::new(), holds_back: None };
        record.merge(Summary { is_started, since_us });
        record.patterns
    }

    fn open(pattern: &str, since_us: Option<i64>, state: State) -> Owed {
        Owed { exchange: None, pattern: pattern.to_owned(), since_us, until_us: None, state }
    }

    #[test]
    fn a_command_of_the_previous_release_never_reduces_what_is_owed() {
        let bound = |pattern, since_us| open(pattern, since_us, State::Bound);
        assert_eq!(merged(&["a"], &[], false, None), []);
        assert_eq!(merged(&["a", "b"], &[], true, Some(5)), [bound("a", Some(5)), bound("b", Some(5))]);
        // It has replaced a pattern, and moved its only start.
        let before = [bound("a", Some(5))];
        assert_eq!(merged(&["b"], &before, true, Some(9)), [bound("a", Some(5)), bound("b", Some(9))]);
        // It has begun to send the history, or has finished that.
        assert_eq!(merged(&["a"], &before, false, Some(5)), [open("a", Some(5), State::AwaitsHistory)]);
        assert_eq!(merged(&["a"], &before, true, None), [bound("a", None)]);
        assert_eq!(merged(&["a"], &[open("a", None, State::AwaitsHistory)], true, None), [bound("a", None)]);
        // It has written nothing.
        let own = [bound("a", Some(5)), bound("b", Some(9))];
        assert_eq!(merged(&["a", "b"], &own, true, Some(5)), own);
    }

    #[test]
    fn a_period_includes_its_start_but_not_its_end() {
        let ended = Owed { until_us: Some(9), ..open("a", Some(5), State::Ended) };
        assert_eq!(
            [Some(4), Some(5), Some(9), None].map(|us| ended.includes(us)),
            [false, true, false, false]
        );
        assert!(open("a", Some(5), State::Bound).includes(None));
        assert!(!open("a", None, State::Binding).includes(Some(5)));
    }
}
