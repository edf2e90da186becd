//! The query string of `/events`, which selects the outcomes to stream.

use postrider_relay::{AggregateKey, Outcome, OutcomeKind};
use url::form_urlencoded::{Serializer, parse};

/// An outcome must match one value of every non-empty field. The default filter matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The aggregates to show.
    pub aggregates: Vec<AggregateKey>,
    /// The event types to show.
    pub types: Vec<String>,
    /// The outcomes to show.
    pub verdicts: Vec<String>,
}

impl Filter {
    /// Parses `aggregate=order/42&type=placed&verdict=retried`. Each parameter may be repeated.
    pub(crate) fn parse(query: &str) -> Result<Filter, String> {
        let mut filter = Filter::default();
        for (name, value) in parse(query.as_bytes()) {
            match &*name {
                "aggregate" => {
                    filter.aggregates.push(value.parse::<AggregateKey>().map_err(|error| error.to_string())?);
                }
                "type" => filter.types.push(value.into_owned()),
                "verdict" if OutcomeKind::WORDS.contains(&&*value) => {
                    filter.verdicts.push(value.into_owned());
                }
                "verdict" => return Err(format!("verdict is one of {}", OutcomeKind::WORDS.join(", "))),
                _ => return Err(format!("{name:?} is unknown; there are aggregate, type and verdict")),
            }
        }
        Ok(filter)
    }

    /// The inverse of [`Self::parse`].
    pub fn query(&self) -> String {
        let mut query = Serializer::new(String::new());
        for (kind, id) in self.aggregates.iter().map(AggregateKey::parts) {
            query.append_pair("aggregate", &format!("{kind}/{id}"));
        }
        query.extend_pairs(self.types.iter().map(|kind| ("type", kind)));
        query.extend_pairs(self.verdicts.iter().map(|verdict| ("verdict", verdict)));
        query.finish()
    }

    pub(super) fn matches(&self, outcome: &Outcome) -> bool {
        let allows = |wanted: &[String], text: Option<&str>| {
            wanted.is_empty() || text.is_some_and(|text| wanted.iter().any(|wanted| wanted == text))
        };
        let is_wanted = |key| self.aggregates.iter().any(|wanted| wanted.readings().contains(key));
        (self.aggregates.is_empty() || outcome.aggregate.as_ref().is_some_and(is_wanted))
            && allows(&self.types, outcome.event_type.as_deref())
            && allows(&self.verdicts, Some(outcome.fate.words().0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_round_trips_through_its_query_string() {
        let filter = Filter {
            aggregates: vec![AggregateKey::new("order", "4/2 ü&"), AggregateKey::new("", "1")],
            types: vec!["placed+paid".to_owned()],
            verdicts: vec!["retried".to_owned(), "held".to_owned()],
        };
        assert_eq!(Filter::parse(&filter.query()), Ok(filter));
        assert_eq!(Filter::parse(""), Ok(Filter::default()));
        assert_eq!(Filter::default().query(), "");
        for (query, error) in [
            ("aggregate=order", "expected TYPE/ID, such as order/42"),
            ("verdict=lost", "verdict is one of delivered, unrouted, retried, held, quarantined"),
            ("aggregat=order/1", "\"aggregat\" is unknown; there are aggregate, type and verdict"),
        ] {
            assert_eq!(Filter::parse(query), Err(error.to_owned()));
        }
    }
}
