//! Recognizes the events that `postrider erase` has selected before they were stored.
//!
//! `postrider.erase_unstored` in `sql/schema.sql` writes the selection into a request. The outbox rows may be gone, so it
//! names ids and aggregates instead of positions.
//!
//! The relay reads those requests before the first event of a session, and drops the events as it drops those of a
//! cancelled replay. A task omits the rows of an erasure that the relay has not seen yet.

use std::collections::HashMap;
use std::hash::Hash;

use serde::Deserialize;

use crate::message::{AggregateHash, AggregateKey};
use crate::pgoutput::Lsn;

/// The selections of one or more erasures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Argument")]
pub struct Erasures {
    ids: HashMap<Box<str>, End>,
    aggregates: HashMap<AggregateHash, End>,
    /// The latest of those ends. Later events need no look-up.
    end: Option<End>,
}

/// The moment of an erasure. Events that are committed later are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Lsn(Lsn),
    /// A polling relay uses the database's time, because a recovery gives its unread events new positions.
    UnixUs(i64),
}

/// What an erasure needs to know about an event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EventIdentity<'a> {
    /// The position of the event's commit.
    pub(crate) commit_lsn: Lsn,
    /// The time of that commit, in microseconds since the Unix epoch.
    pub(crate) committed_us: i64,
    /// The message id and the id of the outbox row.
    pub(crate) ids: [Option<&'a str>; 2],
    /// The event's aggregate, if it could be read.
    pub(crate) aggregate: Option<&'a AggregateKey>,
    /// Whether a replay has made the event.
    pub(crate) is_replay: bool,
}

/// The member `erasure` of a request's argument.
#[derive(Deserialize)]
struct Argument {
    ids: Vec<Box<str>>,
    aggregates: Vec<String>,
    before: Option<String>,
    until_us: Option<i64>,
}

impl TryFrom<Argument> for Erasures {
    type Error = &'static str;

    fn try_from(argument: Argument) -> Result<Self, Self::Error> {
        let lsn = argument.before.and_then(|text| text.parse().ok()).map(End::Lsn);
        let end = lsn.or(argument.until_us.map(End::UnixUs)).ok_or("the erasure has no end")?;
        let aggregates =
            argument.aggregates.iter().map(|digits| Some((AggregateHash::from_hex(digits)?, end)));
        Ok(Self {
            ids: argument.ids.into_iter().map(|id| (id, end)).collect(),
            aggregates: aggregates.collect::<Option<_>>().ok_or("an aggregate is not 32 hex digits")?,
            end: Some(end),
        })
    }
}

impl Erasures {
    /// Combines the members `erasure` of several requests. An invalid one is ignored here, and logged when the stream
    /// reaches it.
    pub fn parse(arguments: &[String]) -> Self {
        let mut all = Self::default();
        arguments.iter().filter_map(|text| serde_json::from_str(text).ok()).for_each(|one| all.add(&one));
        all
    }

    pub(crate) fn add(&mut self, other: &Self) {
        fn add<K: Clone + Eq + Hash>(all: &mut HashMap<K, End>, new: &HashMap<K, End>) {
            for (key, &end) in new {
                all.entry(key.clone()).and_modify(|known| *known = end.max(*known)).or_insert(end);
            }
        }
        add(&mut self.ids, &other.ids);
        add(&mut self.aggregates, &other.aggregates);
        self.end = self.end.max(other.end);
    }

    /// Forgets `other`, except for what a later erasure has selected again.
    pub(crate) fn remove(&mut self, other: &Self) {
        fn remove<K: Eq + Hash>(all: &mut HashMap<K, End>, old: &HashMap<K, End>) {
            for (key, end) in old {
                if all.get(key) == Some(end) {
                    all.remove(key);
                }
            }
        }
        remove(&mut self.ids, &other.ids);
        remove(&mut self.aggregates, &other.aggregates);
    }

    /// Whether nothing is selected.
    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty() && self.aggregates.is_empty()
    }

    /// Whether the event is erased.
    pub(crate) fn contains(&self, event: EventIdentity<'_>) -> bool {
        let is_earlier = |end: Option<&End>| match end {
            Some(End::Lsn(lsn)) => event.commit_lsn < *lsn,
            Some(End::UnixUs(us)) => event.committed_us <= *us,
            None => false,
        };
        if !is_earlier(self.end.as_ref()) {
            return false;
        }
        let has_aggregate = |key: &AggregateKey| is_earlier(self.aggregates.get(&AggregateHash::of(key)));
        // A replay to another exchange or to a queue has the aggregate type `NAME:TYPE`.
        let has_original = |key: &AggregateKey| {
            let (kind, id) = key.parts();
            kind.match_indices(':').any(|(at, _)| has_aggregate(&AggregateKey::new(&kind[at + 1..], id)))
        };
        event.ids.into_iter().flatten().any(|id| is_earlier(self.ids.get(id)))
            || event.aggregate.is_some_and(|key| has_aggregate(key) || event.is_replay && has_original(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn erasure(members: &str) -> Erasures {
        let ada = hex::encode(AggregateHash::of(&AggregateKey::new("order", "ada")).0);
        Erasures::parse(&[format!(r#"{{"ids": ["7"], "aggregates": ["{ada}"], {members}}}"#)])
    }

    fn event<'a>(at: u8, id: &'a str, aggregate: Option<&'a AggregateKey>) -> EventIdentity<'a> {
        let (commit_lsn, committed_us) = (Lsn(at.into()), at.into());
        EventIdentity { commit_lsn, committed_us, ids: [None, Some(id)], aggregate, is_replay: false }
    }

    #[test]
    fn only_earlier_events_are_erased() {
        let [ada, bob] = ["ada", "bob"].map(|id| AggregateKey::new("order", id));
        for erased in [erasure(r#""before": "0/10""#), erasure(r#""until_us": 15"#)] {
            assert!(erased.contains(event(15, "7", None)) && erased.contains(event(15, "8", Some(&ada))));
            assert!(
                !erased.contains(event(16, "7", Some(&ada))) && !erased.contains(event(15, "8", Some(&bob)))
            );
        }
        assert!(erasure(r#""before": "later""#).is_empty());
    }

    #[test]
    fn a_redirected_replay_belongs_to_its_original_aggregate() {
        let (erased, key) = (erasure(r#""before": "0/10""#), AggregateKey::new("audit:eu:order", "ada"));
        let live = event(1, "8", Some(&key));
        assert!(!erased.contains(live) && erased.contains(EventIdentity { is_replay: true, ..live }));
    }

    #[test]
    fn forgetting_an_erasure_keeps_a_later_one() {
        let (first, second) = (erasure(r#""before": "0/10""#), erasure(r#""before": "0/20""#));
        let mut all = second.clone();
        all.add(&first);
        all.remove(&first);
        assert!(all.contains(event(31, "7", None)));
        all.remove(&second);
        assert!(all.is_empty());
    }
}
