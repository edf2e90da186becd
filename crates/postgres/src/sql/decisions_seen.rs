//! The column `postrider.relay.decisions_seen`, through which a relay tells commands how far it has followed their decisions.
//!
//! Only the active relay writes it. `postrider.decide` and `postrider.erase_unstored` in `sql/schema.sql` and the binaries of
//! earlier releases also read it, so the names of the members must not change. That file describes them beside the column.
//!
//! A command that may have stopped a loaded row waits until this column has its request.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::sql::quote::comma_list;

/// The column's value. A decision is identified by the id of its request in `postrider.command`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct DecisionsSeen {
    /// The value of `postrider.active_session` for the relay that has written this.
    pub session: String,
    /// The last decision that the relay has seen.
    #[serde(rename = "id")]
    pub(crate) last: i64,
    /// The decisions up to that one that still have an event at the broker.
    pub(crate) unsettled: Vec<i64>,
    /// Whether the relay may read the requests, which it needs in order to follow erasures.
    #[serde(rename = "erasures")]
    pub(crate) follows_erasures: bool,
    /// For each erasure that came too late, the number of its unstored events that the broker has confirmed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub delivered: BTreeMap<i64, u64>,
}

impl DecisionsSeen {
    /// Reads the column's text. It is null until a relay has run.
    pub fn parse(column: Option<&str>) -> Option<Self> {
        serde_json::from_str(column?).ok()
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("strings, numbers and lists have a JSON form")
    }

    /// Whether the relay has reported the result of this decision.
    pub fn is_settled(&self, decision: i64) -> bool {
        decision <= self.last && !self.unsettled.contains(&decision)
    }

    /// The negation of [`Self::is_settled`] as an SQL condition on the expression `decision`.
    pub fn is_unsettled_sql(&self, decision: &str) -> String {
        format!("({decision} > {} or {decision} = any ('{{{}}}'))", self.last, comma_list(&self.unsettled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_format_is_read_and_written() {
        let text = r#"{"session":"7/1","id":5,"unsettled":[4],"erasures":true,"delivered":{"3":2}}"#;
        let seen = DecisionsSeen::parse(Some(text)).expect("a valid value");
        assert_eq!([3, 4, 5, 6].map(|decision| seen.is_settled(decision)), [true, false, true, false]);
        assert_eq!(seen.to_json(), text);
    }
}
