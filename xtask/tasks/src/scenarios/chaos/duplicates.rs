//! Attributes each duplicate to the fault whose marker precedes it in the queue.

use std::collections::{BTreeMap, HashSet};

use testenv::consumer::Delivery;

use super::fault::Fault;

/// For one kind of fault: how often it occurred, the total duplicates, and the most after a single fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) faults: usize,
    pub(super) duplicates: usize,
    pub(super) most: usize,
}

/// Counts duplicates by kind of fault.
pub(super) fn by_kind(faults: &[Fault], deliveries: &[Delivery]) -> BTreeMap<&'static str, Cost> {
    let mut seen = HashSet::new();
    let mut duplicates = vec![0];
    for delivery in deliveries {
        if delivery.fault_marker().is_some() {
            duplicates.push(0);
        } else if !seen.insert(delivery.message_id()) {
            *duplicates.last_mut().expect("the list starts with one entry") += 1;
        }
    }
    let mut costs: BTreeMap<_, Cost> = BTreeMap::new();
    for (fault, duplicates) in faults.iter().zip(duplicates.into_iter().skip(1)) {
        let cost = costs.entry(fault.kind.description()).or_default();
        cost.faults += 1;
        cost.duplicates += duplicates;
        cost.most = cost.most.max(duplicates);
    }
    costs
}
