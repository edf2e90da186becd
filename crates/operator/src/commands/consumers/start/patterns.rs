//! Compares a section's patterns with the consumer's record, and marks those that a start fills.

use postrider_config::Consumer;
use postrider_lookup::consumers::bindings::QueueBinding;
use postrider_lookup::consumers::description;
use postrider_postgres::consumers::{Owed, Record, State};

use super::decision::{Bound, Purpose};
use crate::commands::consumers::plan::overlaps;

fn is_described(owed: &Owed, consumer: &Consumer) -> bool {
    owed.exchange == consumer.exchange && consumer.bind.contains(&owed.pattern)
}

pub(super) fn bound(record: &Record, consumer: &Consumer) -> Bound {
    let is_bound =
        |owed: &&Owed| matches!(owed.state, State::Bound | State::Refilling) && is_described(owed, consumer);
    let bound: Vec<_> = record.patterns.iter().filter(is_bound).collect();
    if consumer.bind.iter().all(|pattern| bound.iter().any(|owed| owed.pattern == *pattern)) {
        Bound::All { has_history: bound.iter().any(|owed| owed.since_us.is_none()) }
    } else if record.patterns.iter().all(|owed| owed.state == State::AwaitsHistory) {
        Bound::Never
    } else {
        Bound::Partly
    }
}

/// Whether the queue may have a binding that the start would not know about, or the record has a pattern that it must not bind.
pub(super) fn needs_apply(record: &Record, consumer: &Consumer, purpose: Purpose) -> bool {
    let recorded = &record.description;
    let is_moved = (&recorded.queue, recorded.partitions) != (&consumer.queue, consumer.partitions);
    record.patterns.iter().any(|owed| match owed.state {
        State::Ended => false,
        _ if is_moved => true,
        State::Binding => true,
        State::Unbinding => purpose != Purpose::History,
        State::Bound => purpose != Purpose::History && !is_described(owed, consumer),
        State::AwaitsHistory => !is_described(owed, consumer),
        State::Refilling => owed.exchange != consumer.exchange,
    })
}

/// Returns the patterns that the start binds at its end. `new_at_us` is the present time if the queue starts anew.
pub(super) fn begin(
    record: &mut Record,
    consumer: &Consumer,
    purpose: Purpose,
    new_at_us: Option<i64>,
) -> Vec<String> {
    if new_at_us.is_some() {
        // The new entries of the section's patterns cover all retained events. The other bindings have gone with the old queue.
        let owes_nothing = |owed: &Owed| matches!(owed.state, State::Binding | State::AwaitsHistory);
        record.patterns.retain(|owed| !is_described(owed, consumer) && !owes_nothing(owed));
        for owed in &mut record.patterns {
            (owed.state, owed.until_us) = (State::Ended, owed.until_us.or(new_at_us));
        }
    }
    match purpose {
        Purpose::History => record.owe_history(&description(consumer)),
        Purpose::Restore | Purpose::Rebuild => record.begin_refill(),
    }
    record.patterns.iter().filter(|owed| owed.awaits_history()).map(|owed| owed.pattern.clone()).collect()
}

/// Whether somebody else's binding keeps routing keys whose past is to be sent. `record` is the result of [`begin`], and `unbinds`
/// says that the start first removes the unmarked bindings of those patterns.
pub(super) fn overtakes(binding: &QueueBinding, record: &Record, unbinds: bool) -> bool {
    let is_recorded = |owed: &Owed| {
        owed.pattern == binding.pattern
            && owed.state != State::Ended
            && (unbinds || owed.state != State::AwaitsHistory)
    };
    let is_own = match &binding.owner {
        Some(owner) => *owner == record.owner,
        None => record.patterns.iter().any(is_recorded),
    };
    !is_own
        && record
            .patterns
            .iter()
            .any(|owed| owed.awaits_history() && overlaps(&owed.pattern, &binding.pattern))
}
