//! Translates an operator's selection of quarantine rows into a WHERE clause. What the user has typed is passed as
//! parameters, and never becomes part of the SQL text.

use std::time::Duration;

use postrider_relay::{AggregateKey, Position, Reason};
use tokio_postgres::types::{ToSql, Type};

use crate::connect::client::Parameter;
use crate::quarantine::EVENT_OR_REPLAY_CANCELLED;
use crate::quarantine::spellings::{aggregate_hashes, id_spellings};
use crate::sql::period::Period;
use crate::sql::position;
use crate::sql::state::RowState::Scheduled;
use crate::sql::state::States;

/// Selects quarantine rows. A row must match every criterion that is set, and any one value of a list. The
/// default filter matches all rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The messages' ids.
    pub ids: Vec<String>,
    /// The aggregates.
    pub aggregates: Vec<AggregateKey>,
    /// The event types.
    pub types: Vec<String>,
    /// The start of a [`Period`], as PostgreSQL has printed it.
    pub since: Option<String>,
    /// The end of that period.
    pub until: Option<String>,
    /// Why the rows were parked.
    pub reasons: Vec<Reason>,
    /// Parked for longer than this.
    pub older_than: Option<Duration>,
    /// The events' positions.
    pub positions: Vec<Position>,
}

impl Filter {
    /// Whether the filter selects only whole aggregates.
    pub fn is_by_aggregate(&self) -> bool {
        *self == Filter { aggregates: self.aggregates.clone(), ..Filter::default() }
    }
}

/// The condition of a `where` on `postrider.quarantine q`, and its parameters, numbered from $1.
pub struct Condition {
    /// Joined with AND.
    terms: Vec<String>,
    parameters: Vec<(Box<dyn ToSql + Sync + Send>, Type)>,
}

impl Condition {
    /// The rows of this slot: `$1`.
    pub fn of_slot(slot: &str) -> Self {
        let slot: Box<dyn ToSql + Sync + Send> = Box::new(slot.to_owned());
        Self { terms: vec!["q.slot = $1".to_owned()], parameters: vec![(slot, Type::TEXT)] }
    }

    /// The rows of this slot that match the filter.
    pub fn of(slot: &str, filter: &Filter) -> Self {
        let mut condition = Self::of_slot(slot);
        if !filter.ids.is_empty() {
            condition.and("q.message_id = any({})", id_spellings(&filter.ids), Type::TEXT_ARRAY);
        }
        if !filter.aggregates.is_empty() {
            condition.and(
                "q.aggregate_key = any({})",
                aggregate_hashes(&filter.aggregates),
                Type::BYTEA_ARRAY,
            );
        }
        if !filter.types.is_empty() {
            condition.and("q.event_type = any({})", filter.types.clone(), Type::TEXT_ARRAY);
        }
        let period = Period { since: filter.since.as_deref(), until: filter.until.as_deref() };
        condition.terms.extend(period.stored_terms());
        if !filter.reasons.is_empty() {
            let names: Vec<&str> = filter.reasons.iter().map(|reason| reason.as_str()).collect();
            condition.and("q.reason = any({})", names, Type::TEXT_ARRAY);
        }
        if let Some(age) = filter.older_than {
            condition.and("q.parked_at < now() - {} * interval '1 second'", age.as_secs_f64(), Type::FLOAT8);
        }
        if !filter.positions.is_empty() {
            condition.at_positions(&filter.positions);
        }
        condition
    }

    /// The matching rows that are scheduled and not cancelled.
    pub fn of_pending(slot: &str, filter: &Filter) -> Self {
        let mut condition = Self::of(slot, filter);
        condition.require(&format!("q.state = {Scheduled} and not {EVENT_OR_REPLAY_CANCELLED}"));
        condition
    }

    /// Only the rows at these positions.
    pub fn at_positions(&mut self, positions: &[Position]) {
        let (lsns, indexes) = position::of_all(positions);
        let (lsns, indexes) = (self.add(lsns, Type::PG_LSN_ARRAY), self.add(indexes, Type::INT8_ARRAY));
        self.terms.push(format!("(q.commit_lsn, q.index) in (select * from unnest({lsns}, {indexes}))"));
    }

    /// Only rows after this position.
    pub(crate) fn after(&mut self, position: Position) {
        let (lsn, index) = position::of(position);
        let (lsn, index) = (self.add(lsn, Type::PG_LSN), self.add(index, Type::INT8));
        self.terms.push(format!("(q.commit_lsn, q.index) > ({lsn}, {index})"));
    }

    /// Only rows in one of these states.
    pub fn in_states(&mut self, states: States) {
        self.terms.push(format!("q.state in {states}"));
    }

    /// Only rows that meet this SQL condition.
    pub fn require(&mut self, term: &str) {
        self.terms.push(format!("({term})"));
    }

    fn and(&mut self, text: &str, value: impl ToSql + Sync + Send + 'static, type_: Type) {
        let number = self.add(value, type_);
        self.terms.push(text.replace("{}", &number));
    }

    /// Adds a parameter and returns its placeholder, such as `$2`.
    pub fn add(&mut self, value: impl ToSql + Sync + Send + 'static, type_: Type) -> String {
        self.parameters.push((Box::new(value), type_));
        format!("${}", self.parameters.len())
    }

    /// The SQL text.
    pub fn text(&self) -> String {
        self.terms.join(" and ")
    }

    /// The parameters, in the form that `query_typed` takes.
    pub(crate) fn parameters(&self) -> Vec<Parameter<'_>> {
        self.parameters.iter().map(|(value, type_)| (value.as_ref() as _, type_.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use postrider_relay::Lsn;

    use super::*;

    #[test]
    fn user_input_is_passed_as_parameters() {
        let filter = Filter {
            ids: vec!["'; drop".to_owned()],
            aggregates: vec![AggregateKey::new("order", "1/2")],
            types: vec!["'; drop".to_owned()],
            since: None,
            until: None,
            reasons: vec![Reason::Unrouted],
            older_than: Some(Duration::from_secs(60)),
            positions: vec![Position { commit_lsn: Lsn(1), index: 2 }],
        };
        let mut condition = Condition::of("a slot", &filter);
        condition.after(Position { commit_lsn: Lsn(1), index: 2 });
        assert_eq!(condition.parameters().len(), 10);
        let text = condition.text();
        assert!(text.contains("$10") && !text.contains("drop") && !text.contains("{}"), "{text}");
        assert!(!filter.is_by_aggregate());
        let whole = Filter { aggregates: filter.aggregates, ..Filter::default() };
        assert!(whole.is_by_aggregate());
        assert!(Filter::default().is_by_aggregate());
    }
}
