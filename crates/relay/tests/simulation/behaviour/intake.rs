//! Which rows of the stream become events, and what is counted about the others.

use std::collections::BTreeMap;

use bytes::Bytes;
use postrider_relay::quarantine::Scope;
use postrider_relay::{FollowedTable, Frame, Lsn, Notice, Position, RelationName, Source, TableRoute};

use super::env::{TestEnv, confirm};
use crate::table::State;
use crate::wal::{Command, Event, SCHEDULED, TABLE, key_columns};

#[test]
fn a_followed_table_is_an_outbox_with_its_own_route() {
    let mut env =
        TestEnv::new(|settings| settings.mapping.tables = vec![RelationName::new("shop", "events")]);
    let name = RelationName::new("shop", "renamed");
    let route = TableRoute { table: name.clone(), exchange: None, routing_key: "renamed".parse().ok() };
    env.relay.follow_tables(vec![FollowedTable { oid: TABLE, name, until: None }], &[route]);
    env.commit(1, 1);
    assert_eq!(env.windows()[0].messages[0].routing_key(), "renamed");
}

#[test]
fn generated_ids_name_the_server_and_the_position() {
    let mut env = TestEnv::new(|settings| {
        (settings.mapping.columns.id, settings.mapping.canary) = (Source::column(""), Some("canary".into()));
    });
    env.relay.set_server_identity("7001", 3);
    env.commit_unread(1, 1);
    let canary = Frame::Message { transactional: true, prefix: "canary".into(), content: "c-1".into() };
    let begin = env.walsender.next(&env.wal).unwrap();
    for frame in [begin, Frame::Skip(4), canary] {
        env.relay.on_frame(env.now(), frame).unwrap();
    }
    env.stream();
    let messages: Vec<_> = env.windows().into_iter().flat_map(|window| window.messages).collect();
    let at = |index| Position { commit_lsn: env.wal.transactions[0].commit_lsn, index };
    let find = |index| messages.iter().find(|message| message.position == at(index)).unwrap();
    assert_eq!(find(5).message_id(), format!("7001/3/{}", at(5)));
    assert_eq!((find(4).event_type(), find(4).content_type()), ("canary", "text/plain"));
}

#[test]
fn requests_for_another_relay_and_other_changes_are_only_counted() {
    let mut env = TestEnv::new(|settings| settings.slot = "other".to_owned());
    env.commit_unmappable(1, 1);
    env.windows();
    let positions: Vec<_> = env.table.rows.keys().copied().collect();
    env.request("discard", &positions);
    let decision = r#"{"slot": "postrider", "applied": 1}"#.to_owned();
    env.wal.commit_with(vec![None], Some(Command { id: 2, verb: "discard", argument: decision }));
    env.wal
        .commit_with(Vec::new(), Some(Command::replay(3, 3, Event { aggregate: 2, seq: 1, poison: false })));
    env.stream();
    let message = Frame::Message { transactional: false, prefix: Bytes::new(), content: Bytes::new() };
    env.relay.on_frame(env.now(), message).unwrap();
    assert_eq!(env.answer_all(confirm), []);
    assert_eq!(env.rows(State::Parked), 1);
    assert_eq!(
        env.snapshot().counters.ignored,
        BTreeMap::from([("command", 3), ("message", 1), ("update", 1)])
    );
}

#[test]
fn a_reserved_header_is_counted_for_each_event_and_logged_once() {
    let mut env = TestEnv::new(|_| {});
    env.wal.values = vec![("headers", r#"{"aggregate_id": "forged"}"#.to_owned())];
    (1..=2).for_each(|seq| env.commit(1, seq));
    env.windows();
    assert_eq!(env.snapshot().counters.headers_dropped, 2);
    assert_eq!(env.notices, [Notice::HeaderDropped { name: "aggregate_id".to_owned() }]);
}

#[test]
fn an_event_that_the_slot_sends_again_is_counted_and_not_stored_twice() {
    let mut env = TestEnv::new(|_| {});
    env.commit_unmappable(1, 1);
    env.commit(1, 2);
    env.windows();
    env.start_session_at(Lsn(0));
    env.stream();
    assert_eq!(env.answer_all(confirm), []);
    assert_eq!(env.snapshot().counters.stored_before, 2);
}

#[test]
fn a_refused_scheduled_event_never_blocks_its_aggregate() {
    let mut env = TestEnv::new(|_| {});
    env.wal.values = vec![("aggregate_seq", "1".to_owned())];
    env.commit(SCHEDULED, 1);
    env.windows();
    env.commit_unmappable(SCHEDULED, 2);
    env.windows();
    env.commit(SCHEDULED, 3);
    env.windows();
    let rows = env.table.rows.values().filter(|row| !row.refused || row.event.seq != 2);
    assert_eq!(
        rows.map(|row| (row.state, row.scope)).collect::<Vec<_>>(),
        [(State::Parked, Scope::Event); 2]
    );
}

#[test]
fn the_key_of_a_row_counts_against_the_byte_limit() {
    let bytes = |keys| {
        let mut env = TestEnv::new(|_| {});
        env.relay.set_key_columns(keys);
        env.commit(1, 1);
        let bytes = env.snapshot().in_flight_bytes;
        env.answer_all(confirm);
        (bytes, env.relay.take_sent_rows().iter().map(|row| row.key.len()).sum::<usize>())
    };
    let ((without, _), (with, key)) = (bytes(Vec::new()), bytes(vec![key_columns()]));
    assert!(key > 0 && with == without + key, "{with} bytes, {without} without the key");
}

#[test]
fn a_header_that_cannot_be_sent_is_stored_so_that_a_retry_does_not_send_the_event_without_it() {
    let mut env = TestEnv::new(|_| {});
    env.wal.values = vec![("headers", format!(r#"{{"{}": 1}}"#, "n".repeat(300)))];
    env.commit(1, 1);
    env.windows();
    assert_eq!(env.table.rows.values().map(|row| row.message.bad_headers.len()).collect::<Vec<_>>(), [1]);
}

#[test]
fn a_due_time_without_an_offset_is_reported() {
    let mut env = TestEnv::new(|_| {});
    env.wal.values = vec![("due_at", "2030-01-01 00:00:00".to_owned())];
    env.commit(SCHEDULED, 1);
    assert!(env.relay.waiting().saw_due_without_offset);
}
