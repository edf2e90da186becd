use Doubt::{Held, NoNotice, PeekFailed, UnreadTimeline};
use Extent::{Delivered, FirstRecord};
use Snapshot::{Consistent, Incomplete, LoadedLate, Unknown};
use Step::{LacksSnapshot, PeekBriefly, PeekPatiently, Proven, Retry, Unproven};

use super::*;

const SNAPSHOTS: [Snapshot; 4] = [Unknown, Incomplete, LoadedLate, Consistent];
const ENDS: [End; 6] =
    [End::Reached, End::TimedOut, End::LockNotAvailable, End::Busy, End::Interrupted, End::Refused];

fn all_facts() -> impl Iterator<Item = Facts> {
    (0..64).map(|bits: u8| {
        let [is_promoted, is_synchronized, has_unread_timeline, is_held, is_new, is_own] =
            [0, 1, 2, 3, 4, 5].map(|bit| bits >> bit & 1 == 1);
        Facts { is_promoted, is_synchronized, has_unread_timeline, is_held, is_new, is_own }
    })
}

#[test]
fn the_first_step_follows_the_table() {
    // The columns are the fields of `Facts`. A dash matches both values.
    let table = [
        ("y y - - - -", Proven),
        ("y n y - - -", Unproven(UnreadTimeline)),
        ("y n n - - -", PeekPatiently(FirstRecord)),
        ("n - - y - -", Unproven(Held)),
        ("n - - n y y", Proven),
        ("n - - n y n", PeekBriefly(FirstRecord)),
        ("n - - n n -", PeekBriefly(FirstRecord)),
    ];
    for facts in all_facts() {
        let Facts { is_promoted, is_synchronized, has_unread_timeline, is_held, is_new, is_own } = facts;
        let values = [is_promoted, is_synchronized, has_unread_timeline, is_held, is_new, is_own];
        let matches =
            |row: &str| row.split(' ').zip(values).all(|(cell, value)| cell == "-" || (cell == "y") == value);
        let expected: Vec<_> = table.iter().filter(|(row, _)| matches(row)).map(|(_, step)| *step).collect();
        assert_eq!([first_step(facts)], *expected, "{facts:?}");
    }
}

#[test]
fn the_step_after_a_peek_follows_the_table() {
    const FAILED: Step = Unproven(PeekFailed);
    const FIRST: Step = PeekPatiently(FirstRecord);
    const FAR: Step = PeekPatiently(Delivered);
    for facts in all_facts() {
        for extent in [FirstRecord, Delivered] {
            for snapshot in SNAPSHOTS {
                // The columns are the `ENDS`.
                let expected = match (snapshot, facts.is_promoted, extent) {
                    (Consistent, _, _) => [Proven; 6],
                    (LoadedLate, false, _) if facts.is_new => [Proven; 6],
                    (LoadedLate, _, _) => [LacksSnapshot; 6],
                    (Incomplete, _, FirstRecord) => [FAR, FIRST, LacksSnapshot, Retry, Retry, FAILED],
                    (Incomplete, _, Delivered) => [LacksSnapshot, FAR, LacksSnapshot, Retry, Retry, FAILED],
                    (Unknown, true, FirstRecord) => [FAR, FIRST, Retry, Retry, Retry, FAILED],
                    (Unknown, true, Delivered) => [Unproven(NoNotice), FAR, Retry, Retry, Retry, FAILED],
                    (Unknown, false, FirstRecord) => {
                        [PeekBriefly(Delivered), FAILED, FAILED, Retry, FAILED, FAILED]
                    }
                    (Unknown, false, Delivered) => {
                        [Unproven(NoNotice), FAILED, FAILED, Retry, FAILED, FAILED]
                    }
                };
                let steps = ENDS.map(|end| step_after(facts, Peeked { extent, snapshot, end }));
                assert_eq!(steps, expected, "{facts:?} {extent:?} {snapshot:?}");
            }
        }
    }
}

/// Follows every result that the server can give after `step`, and returns the largest number of peeks.
fn most_peeks(facts: Facts, step: Step) -> usize {
    let (PeekBriefly(extent) | PeekPatiently(extent)) = step else { return 0 };
    let ends = ENDS.into_iter().filter(|end| *end != End::TimedOut || step == PeekBriefly(extent));
    let results = ends.flat_map(|end| SNAPSHOTS.map(|snapshot| Peeked { extent, snapshot, end }));
    let peeks = results.map(|peeked| {
        let next = step_after(facts, peeked);
        // Only another session or a fault of the server can pass. Time limits and privileges are the same at the next attempt.
        let can_pass = matches!(peeked.end, End::Busy | End::Interrupted | End::LockNotAvailable);
        assert!(next != Retry || can_pass, "{facts:?} {peeked:?}");
        assert_ne!(next, step, "{facts:?} {peeked:?}");
        1 + most_peeks(facts, next)
    });
    peeks.max().unwrap_or_default()
}

#[test]
fn every_check_ends_in_a_verdict_or_in_a_retry_that_can_succeed() {
    assert_eq!(all_facts().map(|facts| most_peeks(facts, first_step(facts))).max(), Some(4));
}
