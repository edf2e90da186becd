//! Invents what really happened to an event, derives any evidence that could remain of it, and checks the verdict.

use fastrand::Rng;

use super::*;

const CASES: u64 = 20_000;
const HOUR_US: i64 = 3600 * SECOND_US;
const DAY_US: i64 = 24 * HOUR_US;
const NOW_US: i64 = 20_000 * DAY_US;
const STANDINGS: [Standing; 4] = [Standing::Older, Standing::Ahead, Standing::Updated, Standing::Other];

/// An event that the relay has sent. The times are those of the outbox's clock.
struct History {
    rng: Rng,
    written_us: i64,
    due_us: Option<i64>,
    /// When the consumer has completed it, or would have.
    arrived_us: i64,
    /// How far the inbox's clock is ahead now.
    offset_us: i64,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let written_us = NOW_US - duration(&mut rng, 100 * DAY_US) - SECOND_US;
        let due_us = rng.bool().then(|| rng.i64(written_us..NOW_US));
        let sent_us = due_us.unwrap_or(written_us);
        let arrived_us = sent_us + duration(&mut rng, NOW_US - sent_us);
        let offset_us = duration(&mut rng, DAY_US) * if rng.bool() { 1 } else { -1 };
        Self { rng, written_us, due_us, arrived_us, offset_us }
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.rng.usize(..values.len())]
    }

    /// Each time may be unknown. The event time may be years too early, or a local time.
    fn evidence(&mut self, record: Record) -> Evidence {
        let (rng, written_us) = (&mut self.rng, self.written_us);
        let error_us = if rng.bool() { duration(rng, 14 * HOUR_US) } else { -duration(rng, 1000 * DAY_US) };
        let age = Age {
            inserted_us: rng.bool().then(|| written_us - duration(rng, HOUR_US)),
            committed_us: rng.bool().then_some(written_us),
            event_us: rng.bool().then_some(written_us + error_us),
        };
        Evidence { age, skew_us: self.offset_us.abs(), record }
    }

    /// The relay has not stored the event and will not send it again. All that this leaves open is random.
    fn absent(&mut self) -> Absent {
        let (has_filter, may_have_changed) = (self.rng.bool(), self.rng.bool());
        let states = [State::Delivered, State::Unknown, State::Pending, State::Filtered];
        let oldest_us = NOW_US - duration(&mut self.rng, 100 * DAY_US);
        let window_from_us = NOW_US - duration(&mut self.rng, 100 * DAY_US);
        Absent {
            // Only an update can have taken a row that was sent out of the filter.
            state: self.pick(&states[..if has_filter && may_have_changed { 4 } else { 3 }]),
            standing: self.pick(&STANDINGS),
            is_stored: false,
            is_stored_for_others: false,
            is_outstanding: false,
            is_cancelled: false,
            has_id: self.rng.bool(),
            has_filter,
            may_have_changed,
            due_us: self.due_us,
            now_us: NOW_US,
            retained: self.rng.bool().then_some(Retained { oldest_us, window_from_us }),
        }
    }
}

/// Short durations are as likely as long ones, so that the margins are tested.
fn duration(rng: &mut Rng, max_us: i64) -> i64 {
    rng.i64(0..=max_us) >> rng.u32(..30)
}

#[test]
fn no_lost_event_is_accounted_for() {
    for seed in 0..CASES {
        let mut history = History::new(seed);
        let (absent, has_other_body) = (history.absent(), history.rng.bool());
        let record = match history.rng.u8(..6) {
            0 | 1 => Record::Absent(absent),
            // It was lost after a retry from the quarantine.
            2 => Record::Absent(Absent { state: State::Delivered, is_stored: true, ..absent }),
            // The relay has stored only the message for a later route.
            3 => {
                let state = history.pick(&[State::Quarantined, State::Waiting, State::Scheduled]);
                Record::Absent(Absent { state, is_stored: true, is_stored_for_others: true, ..absent })
            }
            // The consumer has received it, but has neither handled it nor kept a message that it could retry.
            4 => {
                let state = history.pick(&[InboxState::Begun, InboxState::Failed, InboxState::Mismatch]);
                Record::Present { state, completed_us: None, has_other_body }
            }
            // Another message had its id two hours or more before.
            _ => {
                let before_us =
                    2 * (HOUR_US + history.offset_us.abs()) + duration(&mut history.rng, 30 * DAY_US);
                let completed_us = Some(history.written_us + history.offset_us - before_us);
                Record::Present { state: InboxState::Completed, completed_us, has_other_body: true }
            }
        };
        let mut evidence = history.evidence(record);
        if matches!(record, Record::Present { state: InboxState::Completed, .. }) {
            // The manual says that a reused id is noticed only in a row whose age the database has recorded.
            evidence.age.committed_us = Some(history.written_us);
        }
        assert!(!judge(&evidence).is_accounted_for(), "seed {seed}: {evidence:#?}");
    }
}

#[test]
fn an_event_that_was_handled_and_pruned_is_not_missing() {
    for seed in 0..CASES {
        let mut history = History::new(seed);
        let rng = &mut history.rng;
        // The inbox's clock may have been set since. Pruning leaves a later row, and never enters the window.
        let completed_us = history.arrived_us + history.offset_us + rng.i64(1 - DRIFT_US..DRIFT_US);
        let oldest_us = completed_us + duration(rng, DAY_US);
        let retained = Some(Retained { oldest_us, window_from_us: oldest_us + duration(rng, 30 * DAY_US) });
        let absent = Absent { retained, is_stored: history.rng.bool(), ..history.absent() };
        let evidence = history.evidence(Record::Absent(absent));
        assert_ne!(judge(&evidence), Verdict::Missing, "seed {seed}: {evidence:#?}");
    }
}

#[test]
fn a_handled_event_counts_as_handled_even_if_its_row_has_changed() {
    for seed in 0..CASES {
        let mut history = History::new(seed);
        let completed_us = Some(history.arrived_us + history.offset_us);
        let has_other_body = history.rng.bool();
        let evidence =
            history.evidence(Record::Present { state: InboxState::Completed, completed_us, has_other_body });
        assert_eq!(judge(&evidence), Verdict::Handled, "seed {seed}: {evidence:#?}");
    }
}

#[test]
fn a_loss_within_the_inboxs_memory_is_missing_whatever_its_event_time() {
    for seed in 0..CASES {
        let mut history = History::new(seed);
        let oldest_us = history.written_us - 2 * DAY_US - duration(&mut history.rng, 100 * DAY_US);
        let retained = Some(Retained { oldest_us, window_from_us: NOW_US });
        let absent = Absent {
            state: State::Delivered,
            standing: Standing::Other,
            has_id: true,
            retained,
            ..history.absent()
        };
        let evidence = history.evidence(Record::Absent(absent));
        if evidence.age.inserted_us.or(evidence.age.committed_us).is_some() {
            assert_eq!(judge(&evidence), Verdict::Missing, "seed {seed}: {evidence:#?}");
        }
    }
}

#[test]
fn a_loss_within_the_margins_is_probably_lost() {
    let retained = Some(Retained { oldest_us: NOW_US - 22 * HOUR_US, window_from_us: NOW_US - 22 * HOUR_US });
    let (state, standing, any) = (State::Delivered, Standing::Other, History::new(0).absent());
    let record = Record::Absent(Absent { state, standing, has_id: true, due_us: None, retained, ..any });
    for (hours, expected) in [
        (6, Verdict::Missing),
        (9, Verdict::Unknown(Reason::ProbablyLost)),
        (23, Verdict::Unknown(Reason::PossiblyPruned)),
    ] {
        let age = Age { event_us: Some(NOW_US - hours * HOUR_US), ..Age::default() };
        assert_eq!(judge(&Evidence { age, skew_us: 0, record }), expected, "{hours} hours ago");
    }
    // The inbox's clock is three seconds behind, so it has pruned an event that seems newer than its oldest row.
    let age = Age { committed_us: Some(NOW_US - 22 * HOUR_US + SECOND_US), ..Age::default() };
    assert_eq!(
        judge(&Evidence { age, skew_us: 3 * SECOND_US, record }),
        Verdict::Unknown(Reason::PossiblyPruned)
    );
}
