//! Each case changes one fact of a healthy server and expects one problem with its fix.

use postrider_relay::Lsn;

use crate::error::Reason;
use crate::preflight::inspect::{
    Inspection, PublicationFacts, QuarantineFacts, RelayRow, SlotFacts, TableFacts,
};
use crate::sql::target::{RelayTarget, TableName, Uuids};

fn target() -> RelayTarget {
    RelayTarget::new("postrider", "postrider", vec![TableName::default_outbox()]).expect("good names")
}

/// A relay shut down cleanly at 0/100, and nothing has changed since.
fn healthy() -> Inspection {
    Inspection {
        is_supported: true,
        has_coverage: true,
        coverage_version: None,
        coverage: None,
        database: "shop".to_owned(),
        server_version: "15.4".to_owned(),
        in_recovery: false,
        wal_level: "logical".to_owned(),
        wal_lsn: Lsn(0x200),
        wal_sender_timeout: None,
        system_identifier: "7".to_owned(),
        timeline: Some(1),
        stats_epoch: Some("today".to_owned()),
        slot: Some(SlotFacts {
            plugin: Some("pgoutput".to_owned()),
            database: Some("shop".to_owned()),
            temporary: false,
            active_pid: None,
            restart_lsn: Some(Lsn(0x80)),
            confirmed_flush_lsn: Some(Lsn(0x100)),
            wal_status: Some("reserved".to_owned()),
            safe_wal_size: None,
            conflicting: None,
            invalidation_reason: None,
            failover: None,
            synced: None,
            catalog_xmin_age: Some(10),
            decoded_txns: Some(5),
            stats_reset: None,
            sent_lsn: None,
        }),
        publication: Some(PublicationFacts {
            other_operations: Vec::new(),
            oid: 42,
            xmin_age: 10,
            insert: true,
            via_root: true,
            generated: None,
        }),
        tables: vec![TableFacts {
            similar: None,
            exists: true,
            partitioned: false,
            logged: true,
            covered: true,
            narrowed: false,
            columns: vec!["id".to_owned()],
            unpublished: Vec::new(),
            numbers: Vec::new(),
            large_objects: Vec::new(),
        }],
        record: Some(RelayRow {
            publication_oid: 42,
            system_identifier: "7".to_owned(),
            timeline: 1,
            slot_lsn: Lsn(0x10),
            watermark: Some(Lsn(0x100)),
            decoded_txns: 5,
            stats_epoch: Some("today".to_owned()),
            confirmed_xid: Some("700".to_owned()),
            confirmed_at: None,
            existing_rows: None,
            existing_sent: None,
            existing_lsn: None,
            delivered_lsn: None,
            predates_table: false,
        }),
        schema: true,
        quarantine: Some(QuarantineFacts { granted: true }),
        role: "Relay".to_owned(),
        checkpoint: None,
        provider: None,
        standbys: crate::StandbyFacts::default(),
    }
}

fn slot(inspection: &mut Inspection) -> &mut SlotFacts {
    inspection.slot.as_mut().expect("a slot")
}

fn publication(inspection: &mut Inspection) -> &mut PublicationFacts {
    inspection.publication.as_mut().expect("a publication")
}

fn record(inspection: &mut Inspection) -> &mut RelayRow {
    inspection.record.as_mut().expect("a record")
}

fn check(change: impl FnOnce(&mut Inspection)) -> Option<(Reason, Vec<String>)> {
    let mut inspection = healthy();
    change(&mut inspection);
    inspection.check(&target()).err().map(|problem| (problem.reason, problem.cure))
}

#[track_caller]
fn assert_problem(reason: Reason, cure: &[&str], change: impl FnOnce(&mut Inspection)) {
    let (found, steps) = check(change).expect("a fatal problem");
    assert_eq!(found, reason);
    assert_eq!(steps, cure);
}

const RECOVER: &[&str] = &["postrider recover"];
const OTHER_NAME: &[&str] =
    &["postrider --set postgres.slot=postrider_shop init", "set postgres.slot = \"postrider_shop\""];
const ADOPT: &str = "postrider slot adopt --yes";

#[test]
fn harmless_changes_pass() {
    assert_eq!(check(|_| {}), None);
    // A server crash moved the slot back and reset the statistics.
    assert_eq!(
        check(|inspection| {
            slot(inspection).confirmed_flush_lsn = Some(Lsn(0x90));
            slot(inspection).decoded_txns = Some(0);
            inspection.stats_epoch = Some("later".to_owned());
        }),
        None
    );
    // The slot's statistics were reset by hand.
    assert_eq!(
        check(|inspection| {
            slot(inspection).decoded_txns = Some(0);
            slot(inspection).stats_reset = Some("now".to_owned());
        }),
        None
    );
    // The relay was killed, so its last position is unknown.
    assert_eq!(
        check(|inspection| {
            record(inspection).watermark = None;
            slot(inspection).confirmed_flush_lsn = Some(Lsn(0x180));
        }),
        None
    );
    // A failover to a standby that had the slot.
    assert_eq!(
        check(|inspection| {
            inspection.timeline = Some(2);
            slot(inspection).synced = Some(true);
        }),
        None
    );
    // A partitioned table stores no rows itself, so its persistence does not matter.
    assert_eq!(
        check(|inspection| {
            inspection.tables[0].partitioned = true;
            inspection.tables[0].logged = false;
        }),
        None
    );
}

#[test]
fn server_and_table_problems_have_fixes() {
    assert_problem(Reason::WalLevel, &["alter system set wal_level = 'logical'"], |inspection| {
        inspection.wal_level = "replica".to_owned();
    });
    assert_problem(
        Reason::WalLevel,
        &["alter system set wal_level = 'logical'", "postrider init"],
        |inspection| {
            inspection.wal_level = "replica".to_owned();
            inspection.slot = None;
        },
    );
    for (level, reason) in [("replica", None), ("minimal", Some(Reason::WalLevel))] {
        let problem = check(|inspection| {
            inspection.server_version = "19rc1 (Debian 19~rc1-1)".to_owned();
            inspection.wal_level = level.to_owned();
        });
        assert_eq!(problem.map(|(reason, _)| reason), reason);
    }
    assert_problem(Reason::NoSchema, &["postrider init"], |inspection| inspection.schema = false);
    assert_problem(Reason::NoSchema, &["postrider init"], |inspection| inspection.quarantine = None);
    assert_problem(Reason::TableNotLogged, &["alter table postrider.outbox set logged"], |inspection| {
        inspection.tables[0].logged = false;
    });
    let (reason, cure) = check(|inspection| {
        inspection.tables[0] = TableFacts {
            similar: None,
            exists: false,
            partitioned: false,
            logged: false,
            covered: false,
            narrowed: false,
            columns: Vec::new(),
            unpublished: Vec::new(),
            numbers: Vec::new(),
            large_objects: Vec::new(),
        };
    })
    .expect("a fatal problem");
    assert_eq!(reason, Reason::NoTable);
    assert!(cure[0].starts_with("create table postrider.outbox ( id uuid"), "{cure:?}");
    assert_eq!(cure[1], "alter publication postrider add table postrider.outbox");
}

#[test]
fn missing_privileges_stop_only_the_relay() {
    let mut inspection = healthy();
    assert!(inspection.check_privileges().is_ok());
    inspection.quarantine = Some(QuarantineFacts { granted: false });
    assert!(inspection.check(&target()).is_ok());
    let problem = inspection.check_privileges().expect_err("a fatal problem");
    assert_eq!(problem.reason, Reason::Rights);
    let grant = "grant select, insert, update, delete on postrider.quarantine to \"Relay\"";
    assert!(problem.cure.iter().any(|line| line == grant), "{problem}");
}

#[test]
fn publication_problems_have_fixes() {
    let add = "alter publication postrider add table postrider.outbox";
    assert_problem(Reason::NoPublication, RECOVER, |inspection| {
        inspection.publication = None;
    });
    assert_problem(Reason::NoPublication, &["postrider init"], |inspection| {
        inspection.publication = None;
        inspection.slot = None;
    });
    assert_problem(Reason::PublicationReplaced, RECOVER, |inspection| publication(inspection).oid = 43);
    // A recreated publication matters only if the slot exists.
    assert_problem(Reason::NoSlot, RECOVER, |inspection| {
        publication(inspection).oid = 43;
        inspection.slot = None;
    });
    assert_problem(
        Reason::PublicationWithoutInsert,
        &["alter publication postrider set (publish = 'insert')"],
        |inspection| publication(inspection).insert = false,
    );
    assert_problem(Reason::PublicationWithoutTable, &[add], |inspection| {
        inspection.tables[0].covered = false;
    });
    assert_problem(
        Reason::PublicationNarrowed,
        &[&format!("do $$ begin alter publication postrider drop table postrider.outbox; {add}; end $$")],
        |inspection| inspection.tables[0].narrowed = true,
    );
    assert_problem(
        Reason::PublicationByPartition,
        &["alter publication postrider set (publish_via_partition_root = true)"],
        |inspection| {
            inspection.tables[0].partitioned = true;
            publication(inspection).via_root = false;
        },
    );
}

#[test]
fn slot_problems_have_fixes() {
    assert_problem(Reason::NoSlot, RECOVER, |inspection| inspection.slot = None);
    assert_problem(Reason::NoSlot, &["postrider slot create"], |inspection| {
        (inspection.slot, inspection.record) = (None, None);
    });
    assert_problem(Reason::SlotLost, RECOVER, |inspection| {
        slot(inspection).wal_status = Some("lost".to_owned());
    });
    assert_problem(Reason::SlotLost, RECOVER, |inspection| slot(inspection).conflicting = Some(true));
    assert_problem(Reason::SlotLost, RECOVER, |inspection| {
        slot(inspection).invalidation_reason = Some("idle_timeout".to_owned());
    });
    assert_problem(Reason::SlotKind, OTHER_NAME, |inspection| slot(inspection).plugin = None);
    assert_problem(Reason::SlotKind, OTHER_NAME, |inspection| {
        slot(inspection).plugin = Some("wal2json".to_owned());
    });
    assert_problem(Reason::SlotKind, OTHER_NAME, |inspection| {
        slot(inspection).database = Some("other".to_owned());
    });
    assert_problem(Reason::SlotKind, OTHER_NAME, |inspection| slot(inspection).temporary = true);
}

#[test]
fn a_dump_beside_its_original_is_not_told_to_set_up_another_relay() {
    assert_problem(Reason::SlotKind, &[], |inspection| {
        slot(inspection).database = Some("original".to_owned());
        inspection.publication.as_mut().expect("a publication").oid += 1;
    });
}

#[test]
fn a_replaced_slot_is_detected() {
    assert_problem(Reason::SlotReplaced, &[ADOPT], |inspection| {
        slot(inspection).confirmed_flush_lsn = Some(Lsn(0x101));
    });
    assert_problem(Reason::SlotReplaced, &[ADOPT], |inspection| {
        record(inspection).watermark = None;
        slot(inspection).decoded_txns = Some(4);
    });
    assert_problem(Reason::SlotElsewhere, &[ADOPT], |inspection| {
        inspection.system_identifier = "8".to_owned();
    });
    assert_problem(Reason::SlotElsewhere, &[ADOPT], |inspection| {
        inspection.timeline = Some(2);
        slot(inspection).synced = Some(true);
        slot(inspection).confirmed_flush_lsn = Some(Lsn(0x101));
    });
    // An unrecorded slot can be adopted only if the publication is provably older.
    assert_problem(Reason::SlotUnrecorded, &["postrider init --existing skip"], |inspection| {
        inspection.record = None;
        publication(inspection).xmin_age = 11;
    });
    assert_problem(Reason::PublicationYounger, RECOVER, |inspection| inspection.record = None);
}

#[test]
fn unpublished_columns_count_as_missing() {
    let mut target = target();
    target.columns = vec!["id".to_owned()];
    let mut inspection = healthy();
    assert!(inspection.check_columns(&target).is_ok());
    inspection.tables[0].unpublished = vec!["id".to_owned()];
    for (generated, cure) in [
        (None, &["alter table postrider.outbox alter column id drop expression"][..]),
        (Some(false), &["alter publication postrider set (publish_generated_columns = stored)"]),
        (Some(true), &[]),
    ] {
        publication(&mut inspection).generated = generated;
        let problem = inspection.check_columns(&target).expect_err("a fatal problem");
        assert_eq!(
            (problem.reason, &*problem.cure),
            (Reason::MissingColumn, &cure.iter().map(ToString::to_string).collect::<Vec<_>>()[..])
        );
    }
}

#[test]
fn numeric_ids_are_rejected_when_uuids_are_required() {
    let wanted = Uuids { column: "id".to_owned(), wanted_by: "message.preset = masstransit".to_owned() };
    let (plain, mut target) = (target(), target());
    target.uuids = Some(wanted);
    let mut inspection = healthy();
    inspection.tables[0].numbers = vec!["aggregate_seq".to_owned()];
    assert_eq!(inspection.check_columns(&target), Ok(()));
    inspection.tables[0].numbers.push("id".to_owned());
    assert_eq!(inspection.check_columns(&plain), Ok(()));
    let problem = inspection.check_columns(&target).expect_err("a fatal problem");
    assert_eq!((problem.reason, &*problem.cure), (Reason::MissingColumn, &[][..]));
    for way in ["message.id = \"{id|uuid}\"", "outbox.id"] {
        assert!(problem.why.contains(way), "{problem}");
    }
}

#[test]
fn a_column_is_added_only_where_that_helps() {
    let mut wanted = target();
    wanted.columns = vec!["listener".to_owned()];
    let cure = |target: &RelayTarget| healthy().check_columns(target).expect_err("a fatal problem").cure;
    assert_eq!(cure(&wanted), ["alter table postrider.outbox add column listener text"]);
    // A new filter column would be NULL, which would filter out every row.
    for column in ["listener", "listener->>name"] {
        let mut filtered = wanted.clone();
        filtered.filters = vec![(column.to_owned(), "billing".to_owned())];
        assert_eq!(cure(&filtered), [""; 0]);
    }

    let mut with_preset = wanted;
    with_preset.layout = Some("outbox.preset = cap".to_owned());
    assert_eq!(cure(&with_preset), [""; 0]);
    let mut inspection = healthy();
    inspection.tables[0].exists = false;
    let problem = inspection.check(&with_preset).expect_err("a fatal problem");
    assert_eq!((problem.reason, &*problem.cure), (Reason::NoTable, &[][..]));
    assert!(problem.why.contains("outbox.preset = cap"), "{problem}");
}

#[test]
fn large_object_payloads_are_rejected() {
    let mut inspection = healthy();
    inspection.tables[0].columns.push("payload".to_owned());
    inspection.tables[0].large_objects = vec!["payload".to_owned()];
    let mut target = target();
    assert_eq!(inspection.check_columns(&target), Ok(()));
    target.payload = "payload".to_owned();
    let problem = inspection.check_columns(&target).expect_err("a fatal problem");
    assert_eq!(
        problem.cure,
        ["alter table postrider.outbox alter column payload type bytea using lo_get(payload)"]
    );
}
