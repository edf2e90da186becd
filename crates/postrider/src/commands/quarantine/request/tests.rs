use super::*;

#[test]
fn event_status_follows_from_row_state_and_slot_position() {
    for (verb, state, ours, passed, expected) in [
        (OperatorAction::Retry, "delivered", true, true, EventStatus::Delivered),
        (OperatorAction::Retry, "delivered", false, false, EventStatus::Delivered),
        (OperatorAction::Discard, "discarded", true, false, EventStatus::Discarded),
        (OperatorAction::Retry, "released", false, true, EventStatus::Released),
        (OperatorAction::Discard, "released", false, false, EventStatus::NotRead),
        (OperatorAction::Park, "released", false, false, EventStatus::NotRead),
        (OperatorAction::Park, "released", false, true, EventStatus::Released),
        (OperatorAction::Park, "parked", true, true, EventStatus::Parked),
        (OperatorAction::Park, "parked", false, false, EventStatus::Parked),
        (OperatorAction::Retry, "parked", true, false, EventStatus::ParkedAgain),
        (OperatorAction::Retry, "parked", false, false, EventStatus::NotRead),
        (OperatorAction::Discard, "parked", false, true, EventStatus::Left),
    ] {
        assert_eq!(EventStatus::of(verb, state, ours, passed), expected, "{verb:?} {state} {ours} {passed}");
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
    let counts = Counts::from([(EventStatus::NotRead, 1)]);
    assert!(failures(OperatorAction::Retry, &counts, wait, Sender::Present)[0].contains("within 7 s"));
}
