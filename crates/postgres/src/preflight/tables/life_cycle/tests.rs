use serde_json::{Value, json};

use super::*;

const READ: Facts =
    Facts { root: Some(7), is_read: true, may_have_events: false, is_written: false, now: 90 };
const UNREAD: Facts = Facts { is_read: false, ..READ };
const WRITTEN: Facts = Facts { is_written: true, ..UNREAD };
const DROPPED: Facts = Facts { root: None, ..UNREAD };

static GLOBAL_ROUTE: Route = Route { exchange: None, routing_key: None };
static NEW: Listing<'static> = Listing { route: &GLOBAL_ROUTE, mapping: "new" };

fn listed(was_read: bool, facts: Facts) -> Event<'static> {
    Event::Listed { listing: NEW, was_read, relay_mapping: Some("old"), facts }
}

/// Each case has the entry before the event and the entry after it, as the database stores them.
fn check(cases: &[(Value, Event<'_>, Value)]) {
    for (before, event, after) in cases {
        let transition = next(serde_json::from_value(before.clone()).expect("an entry"), *event);
        assert_eq!(&json!(transition.entry), after, "{before} and {event:?}");
    }
}

#[test]
fn init_offers_a_table_to_the_relay_unless_that_reads_it_already() {
    let entry = |state, mapping| json!({"state": state, "route": {}, "mapping": mapping});
    check(&[
        (json!({}), Event::Prepared(NEW), json!({"state": "removed", "route": {}})),
        (json!({}), listed(false, UNREAD), entry("added", "new")),
        (json!({}), listed(true, READ), entry("active", "new")),
        (entry("active", "old"), listed(true, READ), entry("active", "new")),
        (json!({"state": "removed", "proven_until": 5}), listed(true, READ), entry("active", "new")),
        (json!({"state": "removed", "is_withdrawn": true}), listed(true, READ), entry("added", "new")),
        // A second init changes the offer only if the relay has not accepted it.
        (entry("added", "old"), listed(true, READ), entry("added", "old")),
        (entry("added", "other"), listed(true, READ), entry("added", "new")),
        (entry("added", "old"), listed(false, UNREAD), entry("added", "new")),
    ]);
}

#[test]
fn only_the_rows_from_before_a_table_was_added_count_as_existing() {
    let added = |key: &str| json!({"state": "added", "route": {}, "mapping": "new", key: 5});
    let waiting = json!({"state": "added", "unread_from": 90, "root": 7});
    let with_rows = |from| json!({"state": "added", "unread_from": 90, "root": 7, "is_written": true, "existing_from": from});
    check(&[
        (json!({"state": "active", "unread_from": 5}), listed(false, WRITTEN), added("unread_from")),
        (json!({"state": "removed", "unread_from": 5}), listed(false, WRITTEN), added("existing_from")),
        (json!({"state": "added"}), Event::Waited(READ), json!({"state": "added"})),
        (json!({"state": "added"}), Event::Waited(UNREAD), waiting.clone()),
        (json!({"state": "added"}), Event::Waited(WRITTEN), with_rows(0)),
        (json!({"state": "added", "existing_from": 5}), Event::Waited(WRITTEN), with_rows(5)),
        (added("unread_from"), Event::Waited(WRITTEN), added("unread_from")),
        (
            json!({"state": "added", "unread_from": 90, "root": 7, "existing_from": 0}),
            Event::Skipped,
            waiting,
        ),
    ]);
}

#[test]
fn a_relay_records_its_settings_but_neither_adds_nor_removes_a_table() {
    let entry = |state| json!({"state": state, "route": {}, "mapping": "new"});
    let routed = |state| json!({"state": state, "route": {"exchange": "tenant"}});
    check(&[
        (routed("added"), Event::TakenOver(NEW), entry("active")),
        (routed("active"), Event::TakenOver(NEW), entry("active")),
        (routed("removed"), Event::TakenOver(NEW), entry("removed")),
        (routed("active"), Event::PolledUnlisted, routed("added")),
        (routed("removed"), Event::PolledUnlisted, routed("removed")),
    ]);
}

#[test]
fn a_removed_table_is_remembered_while_it_exists_or_may_have_events() {
    let removed = json!({"state": "removed", "route": {"exchange": "tenant"}, "proven_until": 90});
    check(&[
        (json!({"state": "active", "route": {"exchange": "tenant"}}), Event::Omitted(READ), removed.clone()),
        (
            json!({"state": "added", "unread_from": 5}),
            Event::Omitted(WRITTEN),
            json!({"state": "removed", "unread_from": 90, "is_withdrawn": true}),
        ),
        (removed.clone(), Event::Omitted(UNREAD), removed.clone()),
        (removed.clone(), Event::Omitted(Facts { root: None, ..READ }), removed.clone()),
        (removed.clone(), Event::Omitted(Facts { may_have_events: true, ..DROPPED }), removed.clone()),
        (removed, Event::Omitted(DROPPED), Value::Null),
    ]);
}

#[test]
fn no_event_makes_a_growing_gap_shrink_without_storing_it() {
    let mut events = vec![Event::Prepared(NEW), Event::Skipped, Event::TakenOver(NEW), Event::PolledUnlisted];
    for facts in [UNREAD, WRITTEN, DROPPED] {
        events.extend([listed(false, facts), Event::Omitted(facts), Event::Waited(facts)]);
    }
    for state in [State::Added, State::Active] {
        for event in &events {
            let before = Entry { state, unread_from: Some(5), ..Entry::default() };
            let Transition { entry, ends_gap } = next(before, *event);
            let is_kept = entry.is_some_and(|entry| entry.is_neglected() && entry.unread_from == Some(5));
            assert_ne!(is_kept, ends_gap, "{state:?} and {event:?}");
        }
    }
}
