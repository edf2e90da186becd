//! A priority queue of the aggregates that are ready to send, oldest head first. The slot waits for the
//! oldest event, so sending that first minimizes the duplicates after a crash.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use crate::pgoutput::Position;

/// Most entries arrive in position order and take a constant-time path. Only the others use the heap.
#[derive(Debug)]
pub(super) struct Ready<T> {
    in_order: VecDeque<(Position, T)>,
    out_of_order: BinaryHeap<Reverse<(Position, T)>>,
}

impl<T: Copy + Ord> Default for Ready<T> {
    fn default() -> Self {
        Self { in_order: VecDeque::new(), out_of_order: BinaryHeap::new() }
    }
}

impl<T: Copy + Ord> Ready<T> {
    pub(super) fn push(&mut self, head: Position, id: T) {
        if self.in_order.back().is_none_or(|(last, _)| *last <= head) {
            self.in_order.push_back((head, id));
        } else {
            self.out_of_order.push(Reverse((head, id)));
        }
    }

    /// Removes the entry with the lowest position.
    pub(super) fn pop(&mut self) -> Option<T> {
        let is_late = match (self.in_order.front(), self.out_of_order.peek()) {
            (Some(in_order), Some(Reverse(out_of_order))) => out_of_order < in_order,
            (in_order, _) => in_order.is_none(),
        };
        if is_late {
            self.out_of_order.pop().map(|Reverse((_, id))| id)
        } else {
            self.in_order.pop_front().map(|(_, id)| id)
        }
    }

    pub(super) fn retain(&mut self, keep: impl Fn(T) -> bool) {
        self.in_order.retain(|(_, id)| keep(*id));
        self.out_of_order.retain(|Reverse((_, id))| keep(*id));
    }

    pub(super) fn len(&self) -> usize {
        self.in_order.len() + self.out_of_order.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::pgoutput::Lsn;

    proptest! {
        #[test]
        fn pops_in_position_order(heads in proptest::collection::vec((0u64..50, any::<bool>()), 0..100)) {
            let (mut ready, mut model) = (Ready::default(), Vec::new());
            for (number, (lsn, pops)) in heads.into_iter().enumerate() {
                let head = Position { commit_lsn: Lsn(lsn), index: 0 };
                ready.push(head, number);
                model.push((head, number));
                model.sort_unstable();
                prop_assert_eq!(ready.len(), model.len());
                if pops {
                    prop_assert_eq!(ready.pop(), Some(model.remove(0).1));
                }
            }
            ready.retain(|id| id % 3 != 0);
            model.retain(|(_, id)| id % 3 != 0);
            for (_, id) in model {
                prop_assert_eq!(ready.pop(), Some(id));
            }
            prop_assert_eq!(ready.pop(), None);
        }
    }
}
