//! Checks the verdict on the evidence of each invented history against what really happened.

use fastrand::Rng;

use super::history::{DAY_US, Fate, HOUR_US, History, NOW_US, Position, Reception, Remainder};
use super::*;

const SEEDS: u64 = 100_000;

/// Checks the verdict on each history that `applies` selects.
fn check(applies: impl Fn(&History, &Evidence) -> bool, is_right: impl Fn(Verdict) -> bool) {
    let mut checked = 0;
    for seed in 0..SEEDS {
        let mut rng = Rng::with_seed(seed);
        let history = History::new(&mut rng);
        let evidence = history.evidence(&mut rng);
        if applies(&history, &evidence) {
            let verdict = judge(&evidence);
            assert!(is_right(verdict), "seed {seed}: {verdict:?} for {history:#?} with {evidence:#?}");
            checked += 1;
        }
    }
    assert!(checked >= 100, "only {checked} histories were checked");
}

/// The manual says that an event is unknown if an update may have moved its row into `outbox.only` or out of it.
fn is_filter_certain(history: &History) -> bool {
    !(history.has_filter && history.is_updated)
}

#[test]
fn no_lost_event_passes() {
    let is_lost = |fate| {
        matches!(
            fate,
            Fate::Skipped
                | Fate::Sent(Reception::Lost | Reception::LostWithReusedId | Reception::LostAfter(_), _)
        )
    };
    check(|history, _| is_lost(history.fate), |verdict| !verdict.is_accounted_for());
}

#[test]
fn no_handled_event_is_missing() {
    check(
        |history, _| matches!(history.fate, Fate::Sent(Reception::Handled, _)),
        |verdict| verdict == Verdict::Handled,
    );
    check(
        |history, _| matches!(history.fate, Fate::Sent(Reception::HandledAndPruned, _)),
        |verdict| verdict != Verdict::Missing,
    );
}

#[test]
fn an_event_that_can_still_be_delivered_is_waiting() {
    let waits = |history: &History| match history.fate {
        Fate::Stored(_) | Fate::Sent(Reception::Deferred, _) => true,
        fate => fate == Fate::Outstanding && is_filter_certain(history),
    };
    check(|history, _| waits(history), |verdict| matches!(verdict, Verdict::Waiting(_)));
}

#[test]
fn a_cancelled_discarded_or_filtered_event_is_not_expected() {
    let is_withdrawn = |history: &History| match history.fate {
        Fate::Cancelled { .. } | Fate::Discarded { .. } => true,
        fate => fate == Fate::Filtered && is_filter_certain(history),
    };
    check(|history, _| is_withdrawn(history), |verdict| verdict == Verdict::Unexpected);
}

#[test]
fn a_loss_within_the_inboxs_memory_is_missing_whatever_its_event_time() {
    let is_plain_loss = |history: &History, evidence: &Evidence| {
        let Record::Absent(Absent { retained, .. }) = evidence.record else { return false };
        matches!(history.fate, Fate::Sent(Reception::Lost, Remainder::Nothing | Remainder::Retry))
            && history.position == Position::Passed
            && history.is_due()
            && is_filter_certain(history)
            && evidence.age.inserted_us.or(evidence.age.committed_us).is_some()
            && retained.is_none_or(|retained| retained.oldest_us < history.written_us - 2 * DAY_US)
    };
    check(is_plain_loss, |verdict| verdict == Verdict::Missing);
}

/// An event that was delivered, and that an inbox with a memory of 22 hours lacks.
fn delivered(due_us: Option<i64>) -> Record {
    Record::Absent(Absent {
        state: State::Delivered,
        standing: Standing::Other,
        is_stored: false,
        is_stored_for_others: false,
        has_other_messages: false,
        is_outstanding: false,
        is_cancelled: false,
        has_id: true,
        has_filter: false,
        may_have_changed: false,
        due_us,
        now_us: NOW_US,
        retained: Some(Retained { oldest_us: NOW_US - 22 * HOUR_US, window_from_us: NOW_US - 22 * HOUR_US }),
    })
}

#[test]
fn a_lost_timer_is_missing_if_the_inbox_has_pruned_nothing() {
    let Record::Absent(timer) = delivered(Some(NOW_US - HOUR_US)) else { unreachable!() };
    let retained = Some(Retained { oldest_us: NOW_US - 2 * HOUR_US, window_from_us: NOW_US - 7 * DAY_US });
    let age = Age { committed_us: Some(NOW_US - 40 * DAY_US), ..Age::default() };
    let record = Record::Absent(Absent { retained, ..timer });
    assert_eq!(judge(&Evidence { age, skew_us: 0, record }), Verdict::Missing);
}

#[test]
fn a_loss_within_the_margins_is_probably_lost() {
    for (hours, due_us, expected) in [
        (6, None, Verdict::Missing),
        (9, None, Verdict::Unknown(Reason::ProbablyLost)),
        (23, None, Verdict::Unknown(Reason::PossiblyPruned)),
        (6, Some(NOW_US - HOUR_US), Verdict::Missing),
        (23, Some(NOW_US - HOUR_US), Verdict::Unknown(Reason::ProbablyLostTimer)),
    ] {
        let age = Age { event_us: Some(NOW_US - hours * HOUR_US), ..Age::default() };
        assert_eq!(
            judge(&Evidence { age, skew_us: 0, record: delivered(due_us) }),
            expected,
            "{hours} hours ago"
        );
    }
    // The inbox's clock is three seconds behind, so it has pruned an event that seems newer than its oldest row.
    let age = Age { committed_us: Some(NOW_US - 22 * HOUR_US + SECOND_US), ..Age::default() };
    let evidence = Evidence { age, skew_us: 3 * SECOND_US, record: delivered(None) };
    assert_eq!(judge(&evidence), Verdict::Unknown(Reason::PossiblyPruned));
}
