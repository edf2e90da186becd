use postrider_postgres::TableName;
use postrider_relay::Lsn;
use serde_json::{Value, json};

use super::*;

/// A healthy server, with the values at some JSON pointers replaced.
fn inspection(changes: &[(&str, Value)]) -> Inspection {
    let mut server = json!({
        "database": "shop", "server_version": "15.4", "in_recovery": false, "wal_level": "logical", "wal_lsn": "0/200",
        "wal_sender_timeout_s": 60, "system_identifier": "7", "timeline": 1, "schema": true, "role": "relay",
        "slot": {"plugin": "pgoutput", "database": "shop", "temporary": false, "active_pid": null,
            "confirmed_flush_lsn": "0/100", "wal_status": "reserved"},
        "publication": {"oid": 42, "xmin_age": 10, "insert": true, "via_root": true},
        "tables": [{"exists": true, "partitioned": false, "logged": true, "covered": true, "narrowed": false}],
        "quarantine": {"granted": true},
        "is_supported": true, "has_coverage": true,
        "coverage": {"recorded": true, "changed": false, "gaps": [], "relations": [], "former": [], "children": []},
        "record": {"publication_oid": 42, "system_identifier": "7", "timeline": 1, "slot_lsn": "0/10",
            "watermark": "0/100", "decoded_txns": 0, "confirmed_xid": "700",
            "existing_rows": null, "existing_sent": 2},
    });
    for (pointer, value) in changes {
        *server.pointer_mut(pointer).expect(pointer) = value.clone();
    }
    let coverage = serde_json::from_value(server["coverage"].take()).expect("a valid coverage");
    let mut inspection: Inspection = serde_json::from_value(server).expect("a valid inspection");
    inspection.coverage = coverage;
    inspection
}

#[test]
fn an_inspection_and_its_evidence_give_the_facts() {
    let target = RelayTarget::new("relay", "outbox", vec![TableName::default_outbox()]).expect("valid names");
    let healthy = Facts::healthy(Source::Wal);
    let broken = |slot, reason| Facts { slot, problem: Some(reason), ..healthy };
    let problem =
        |reason| Some(FatalProblem { reason, what: String::new(), why: String::new(), cure: Vec::new() });
    let none = Evidence::default;
    let blocked = Holder::Blocked { pid: 2, is_settled: true };
    let is_blocked = || Evidence { blocked_relay: Some(blocked), ..none() };
    let unreadable = || Evidence { unreadable: problem(Reason::SlotLost), ..none() };
    let has_copies = || Evidence { has_copies: true, ..none() };
    let assessed = |continuity| Evidence { continuity: Some(continuity), ..none() };
    let (no_slot, moved) = (("/slot", Value::Null), ("/slot/confirmed_flush_lsn", json!("0/101")));
    let (foreign, promoted) = (("/slot/plugin", json!("wal2json")), ("/timeline", json!(2)));
    let gaps =
        Some(Gaps { end: Some(9), has_replaced_slot: true, has_added_table: false, are_restored: false });
    let cases = [
        (vec![], none(), healthy),
        (vec![no_slot.clone()], none(), broken(Slot::Missing, Reason::NoSlot)),
        (vec![("/slot/wal_status", json!("lost"))], none(), broken(Slot::Invalidated, Reason::SlotLost)),
        (vec![], unreadable(), broken(Slot::Invalidated, Reason::SlotLost)),
        (vec![moved.clone()], unreadable(), broken(Slot::Readable, Reason::SlotReplaced)),
        (vec![foreign.clone()], none(), broken(Slot::Foreign, Reason::SlotKind)),
        (vec![foreign, ("/publication", Value::Null)], none(), broken(Slot::Foreign, Reason::SlotKind)),
        (
            vec![no_slot.clone()],
            Evidence { dropped_schema: problem(Reason::NoSchema), ..none() },
            broken(Slot::Missing, Reason::NoSchema),
        ),
        (
            vec![no_slot],
            Evidence { is_restored: true, ..none() },
            Facts { has_checkpoint: false, ..broken(Slot::Missing, Reason::NoSlot) },
        ),
        (
            vec![("/system_identifier", json!("8"))],
            none(),
            Facts { has_checkpoint: false, ..broken(Slot::Readable, Reason::SlotElsewhere) },
        ),
        (vec![], is_blocked(), Facts { holder: Some(blocked), ..healthy }),
        (
            vec![("/slot/active_pid", json!(1))],
            is_blocked(),
            Facts { holder: Some(Holder::Reading(1)), ..healthy },
        ),
        (
            vec![promoted.clone()],
            assessed(Continuity::Proven(Lsn(0x100))),
            Facts { promotion: Some(Promotion::Proven), ..healthy },
        ),
        (
            vec![promoted, moved],
            assessed(Continuity::Gap),
            Facts { promotion: Some(Promotion::Unproven), ..broken(Slot::Readable, Reason::SlotElsewhere) },
        ),
        (
            vec![("/record/existing_rows", json!(3))],
            has_copies(),
            Facts { backfill: Some(Backfill::Unsent), ..healthy },
        ),
        (
            vec![("/record/existing_rows", json!(2))],
            has_copies(),
            Facts { backfill: Some(Backfill::Sent), ..healthy },
        ),
        (vec![("/record/existing_rows", json!(2))], none(), healthy),
        (
            vec![("/coverage/gaps", json!([{"cause": "slot_replaced", "from": 5, "to": 9}]))],
            none(),
            Facts { gaps, ..healthy },
        ),
    ];
    for (changes, evidence, expected) in cases {
        let (facts, problem) = Facts::of(&inspection(&changes), &target, &evidence, healthy.at);
        assert_eq!(facts, expected, "{changes:?}");
        let has_rows_to_send = facts.gaps.is_some() || facts.backfill == Some(Backfill::Unsent);
        let reason = facts.problem.or(has_rows_to_send.then_some(Reason::ExistingRows));
        assert_eq!(problem.map(|problem| problem.reason), reason, "{changes:?}");
    }
}
