//! Checks that the first deliveries of each aggregate arrive in commit order.

use std::collections::HashMap;

use super::truth::Event;
use super::verdict::Violation;

/// The highest sequence number delivered so far for each aggregate.
#[derive(Default)]
pub(super) struct Order<'a> {
    latest: HashMap<(&'a str, &'a str), i64>,
}

impl<'a> Order<'a> {
    /// Records a first delivery. Reports it if a later event of the aggregate has already arrived.
    pub(super) fn first_delivery(&mut self, event: &'a Event) -> Option<Violation> {
        let key = (event.aggregate_type.as_str(), event.aggregate_id.as_str());
        let latest = self.latest.entry(key).or_insert(i64::MIN);
        if event.aggregate_seq <= *latest {
            return Some(Violation::new(event, format!("delivered after #{latest}")));
        }
        *latest = event.aggregate_seq;
        None
    }

    /// Reports a quarantined event if a later event of its aggregate was delivered.
    pub(super) fn check_quarantined(&self, event: &'a Event) -> Option<Violation> {
        let key = (event.aggregate_type.as_str(), event.aggregate_id.as_str());
        let latest = self.latest.get(&key).filter(|latest| event.aggregate_seq < **latest)?;
        Some(Violation::new(event, format!("in quarantine, yet #{latest} was delivered")))
    }
}
