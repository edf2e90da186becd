use super::*;

#[test]
fn event_status_follows_from_row_state() {
    for (verb, state, expected) in [
        (OperatorAction::Retry, "delivered", EventStatus::Delivered),
        (OperatorAction::Discard, "discarded", EventStatus::Discarded),
        (OperatorAction::Retry, "released", EventStatus::Released),
        (OperatorAction::Park, "released", EventStatus::Released),
        (OperatorAction::Park, "parked", EventStatus::Parked),
        (OperatorAction::Retry, "parked", EventStatus::ParkedAgain),
        (OperatorAction::Discard, "parked", EventStatus::Left),
    ] {
        assert_eq!(EventStatus::of(verb, state), expected, "{verb:?} {state}");
    }
}

#[test]
fn results_other_than_the_requested_one_are_failures() {
    let wait = Duration::from_secs(7);
    for became in EventStatus::ALL {
        let mut counts = Counts::from(EventStatus::ALL.map(|status| (status, 0)));
        counts.insert(became, 3);
        assert_eq!(
            describe_counts(&counts, Sender::Present),
            format!("3 {}", became.describe(Sender::Present))
        );
        for (verb, wanted) in [
            (OperatorAction::Retry, &[EventStatus::Delivered, EventStatus::Parked][..]),
            (OperatorAction::Discard, &[EventStatus::Discarded, EventStatus::Parked]),
            (OperatorAction::Park, &[EventStatus::Parked, EventStatus::Delivered]),
        ] {
            let fine = failures(verb, &counts, wait, Sender::Present).is_empty();
            assert_eq!(fine, wanted.contains(&became), "{verb:?} {became:?}");
        }
    }
    let counts = Counts::from([(EventStatus::Released, 1)]);
    assert!(failures(OperatorAction::Retry, &counts, wait, Sender::Present)[0].contains("after 7 s"));
}
