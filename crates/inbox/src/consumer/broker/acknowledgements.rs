//! Groups the acknowledgements of one channel. It performs no I/O and reads no clock.
//!
//! With a prefetch of 4 or more, a busy loop acknowledges in groups, which saves CPU time in the consumer and the
//! broker. It sets `multiple` only for an unbroken run of finished deliveries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// The longest time for which an acknowledgement waits for others.
const LONGEST_DELAY: Duration = Duration::from_millis(200);

/// The arguments of one `basic.ack`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ack {
    pub(crate) tag: u64,
    pub(crate) multiple: bool,
}

/// How much of its prefetch a subscription uses.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    unsettled: usize,
    unsent: usize,
}

#[derive(Debug)]
pub(crate) struct Acks {
    /// The prefetch of each subscription.
    prefetch: usize,
    subscriptions: Vec<Usage>,
    /// The subscription of each unsettled tag, or `None` if the delivery has not been received yet.
    unsettled: BTreeMap<u64, Option<usize>>,
    highest_tag: u64,
    unsent: BTreeSet<u64>,
    due: Option<Instant>,
}

impl Acks {
    pub(crate) fn new(subscriptions: usize, prefetch: u16) -> Self {
        Self {
            prefetch: prefetch.into(),
            subscriptions: vec![Usage::default(); subscriptions],
            unsettled: BTreeMap::new(),
            highest_tag: 0,
            unsent: BTreeSet::new(),
            due: None,
        }
    }

    /// Records a delivery. The broker numbers a channel's deliveries consecutively, but lapin buffers them for each
    /// subscription. A tag that was skipped is therefore still to come, and must not be acknowledged with a later one.
    pub(crate) fn receive(&mut self, tag: u64, subscription: usize) {
        self.unsettled.extend((self.highest_tag + 1..tag).map(|skipped| (skipped, None)));
        self.highest_tag = self.highest_tag.max(tag);
        self.unsettled.insert(tag, Some(subscription));
        self.subscriptions[subscription].unsettled += 1;
    }

    /// Records that a delivery may be acknowledged.
    pub(crate) fn settle(&mut self, tag: u64, now: Instant) {
        let subscription = self.unsettled.remove(&tag).flatten().expect("a delivery is settled once");
        let usage = &mut self.subscriptions[subscription];
        usage.unsettled -= 1;
        usage.unsent += 1;
        self.unsent.insert(tag);
        let due = if usage.unsent >= self.prefetch / 2 { now } else { now + LONGEST_DELAY };
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
    }

    /// When the unsent acknowledgements must be sent at the latest, if there are any.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Whether a subscription can receive nothing more until one of its messages is settled.
    pub(crate) fn is_prefetch_reached(&self) -> bool {
        self.subscriptions.iter().any(|usage| usage.unsettled >= self.prefetch)
    }

    /// Takes the unsent acknowledgements. One frame covers all tags below the lowest unsettled one.
    pub(crate) fn take(&mut self) -> Vec<Ack> {
        self.due = None;
        for usage in &mut self.subscriptions {
            usage.unsent = 0;
        }
        let mut run = std::mem::take(&mut self.unsent);
        let rest = run.split_off(self.unsettled.keys().next().unwrap_or(&u64::MAX));
        let first = run.last().map(|&tag| Ack { tag, multiple: run.len() > 1 });
        first.into_iter().chain(rest.into_iter().map(|tag| Ack { tag, multiple: false })).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn acknowledgements_are_due_at_half_the_prefetch_of_a_subscription_or_after_the_delay() {
        let (mut acks, start) = (Acks::new(2, 4), Instant::now());
        let later = start + LONGEST_DELAY / 2;
        for (tag, subscription) in [(1, 0), (2, 1), (3, 1), (4, 0)] {
            acks.receive(tag, subscription);
        }
        acks.settle(1, start);
        acks.settle(2, later);
        assert_eq!(acks.due(), Some(start + LONGEST_DELAY));
        acks.settle(4, later);
        assert_eq!(acks.due(), Some(later));
        assert_eq!(acks.take(), [Ack { tag: 2, multiple: true }, Ack { tag: 4, multiple: false }]);
        assert_eq!(acks.due(), None);
    }

    #[test]
    fn nothing_is_delayed_with_a_prefetch_below_four() {
        for prefetch in 1..4 {
            let (mut acks, now) = (Acks::new(1, prefetch), Instant::now());
            acks.receive(1, 0);
            assert_eq!(acks.is_prefetch_reached(), prefetch == 1);
            acks.settle(1, now);
            assert_eq!(acks.due(), Some(now));
        }
    }

    #[test]
    fn exactly_the_settled_deliveries_are_acknowledged() {
        for seed in 0..200 {
            let (mut random, now) = (fastrand::Rng::with_seed(seed), Instant::now());
            let mut buffers = vec![VecDeque::new(); random.usize(1..5)];
            let mut acks = Acks::new(buffers.len(), 8);
            let (mut at_broker, mut running, mut settled) = (BTreeSet::new(), Vec::new(), BTreeSet::new());
            let mut last_tag = 0;
            for _ in 0..400 {
                let subscription = random.usize(..buffers.len());
                match random.u8(..10) {
                    0..2 => {
                        last_tag += 1;
                        at_broker.insert(last_tag);
                        buffers[subscription].push_back(last_tag);
                    }
                    2..6 => {
                        if let Some(tag) = buffers[subscription].pop_front() {
                            acks.receive(tag, subscription);
                            running.push(tag);
                        }
                    }
                    6..9 if !running.is_empty() => {
                        let tag = running.swap_remove(random.usize(..running.len()));
                        acks.settle(tag, now);
                        settled.insert(tag);
                    }
                    _ => {
                        let expected = &at_broker - &settled;
                        for Ack { tag, multiple } in acks.take() {
                            assert!(at_broker.remove(&tag), "seed {seed}: unknown tag {tag}");
                            at_broker.retain(|other| !multiple || *other > tag);
                        }
                        assert_eq!(at_broker, expected, "seed {seed}");
                    }
                }
            }
        }
    }
}
