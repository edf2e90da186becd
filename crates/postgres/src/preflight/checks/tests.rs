//! The table of stops: one fact changed, one rule broken.

use postrider_relay::Lsn;

use crate::error::Reason;
use crate::preflight::inspect::{
    Inspection, PublicationFacts, QuarantineFacts, RelayRow, SlotFacts, TableFacts,
};
use crate::target::{RelayTarget, TableName, Uuids};

fn target() -> RelayTarget {
    RelayTarget::new("postrider", "postrider", vec![TableName::default_outbox()]).expect("good names")
}

/// A relay drained at 0/100, and nothing has changed since.
fn healthy() -> Inspection {
    Inspection {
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
            marks: true,
            confirmed_xid: Some("700".to_owned()),
            confirmed_at: None,
            existing_rows: None,
            existing_sent: None,
            existing_lsn: None,
            gap_from: None,
            gap_to: None,
        }),
        schema: true,
        quarantine: Some(QuarantineFacts { granted: true, further: false }),
        role: "Relay".to_owned(),
        mark: None,
        provider: None,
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
fn stops(reason: Reason, cure: &[&str], change: impl FnOnce(&mut Inspection)) {
    let (found, steps) = check(change).expect("a stop");
    assert_eq!(found, reason);
    assert_eq!(steps, cure);
}

const RECOVER: &[&str] = &["postrider recover"];
const OTHER_NAME: &[&str] =
    &["postrider --set postgres.slot=postrider_shop init", "set postgres.slot = \"postrider_shop\""];
const ACCEPT: &str = "update postrider.relay set watermark = null, decoded_txns = 0, gap_from = \
    coalesce(gap_from, confirmed_xid, '0'::xid8), gap_to = pg_snapshot_xmax(pg_current_snapshot()) where slot = 'postrider'";

#[test]
fn what_is_sound_does_not_stop() {
    assert_eq!(check(|_| {}), None);
    // A crash of the server: the slot fell back, the statistics began anew.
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
    // A relay was killed: where it stood is not known.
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
    // Partitions under the name of their root have no logged rows of their own.
    assert_eq!(
        check(|inspection| {
            inspection.tables[0].partitioned = true;
            inspection.tables[0].logged = false;
        }),
        None
    );
}

#[test]
fn server_and_tables() {
    stops(Reason::WalLevel, &["alter system set wal_level = 'logical'"], |inspection| {
        inspection.wal_level = "replica".to_owned();
    });
    stops(Reason::WalLevel, &["alter system set wal_level = 'logical'", "postrider init"], |inspection| {
        inspection.wal_level = "replica".to_owned();
        inspection.slot = None;
    });
    stops(Reason::NoSchema, &["postrider init"], |inspection| inspection.schema = false);
    stops(Reason::NoSchema, &["postrider init"], |inspection| inspection.quarantine = None);
    stops(Reason::TableNotLogged, &["alter table postrider.outbox set logged"], |inspection| {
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
    .expect("a stop");
    assert_eq!(reason, Reason::NoTable);
    assert!(cure[0].starts_with("create table postrider.outbox ( id uuid"), "{cure:?}");
    assert_eq!(cure[1], "alter publication postrider add table postrider.outbox");
}

#[test]
fn check_privileges() {
    let mut inspection = healthy();
    assert!(inspection.check_privileges().is_ok());
    inspection.quarantine = Some(QuarantineFacts { granted: false, further: true });
    // Who only looks is not stopped by it.
    assert!(inspection.check(&target()).is_ok());
    let problem = inspection.check_privileges().expect_err("a stop");
    assert_eq!(problem.reason, Reason::Rights);
    let grant = "grant select, insert, update, delete on postrider.quarantine to \"Relay\"";
    assert!(problem.cure.iter().any(|line| line == grant), "{problem}");
}

#[test]
fn publications() {
    let add = "alter publication postrider add table postrider.outbox";
    stops(Reason::NoPublication, RECOVER, |inspection| {
        inspection.publication = None;
    });
    stops(Reason::NoPublication, &["postrider init"], |inspection| {
        inspection.publication = None;
        inspection.slot = None;
    });
    stops(Reason::PublicationReplaced, RECOVER, |inspection| publication(inspection).oid = 43);
    // Without a slot there is nothing that could be older.
    stops(Reason::NoSlot, RECOVER, |inspection| {
        publication(inspection).oid = 43;
        inspection.slot = None;
    });
    stops(
        Reason::PublicationWithoutInsert,
        &["alter publication postrider set (publish = 'insert')"],
        |inspection| publication(inspection).insert = false,
    );
    stops(Reason::PublicationWithoutTable, &[add], |inspection| inspection.tables[0].covered = false);
    stops(
        Reason::PublicationNarrowed,
        &[&format!("do $$ begin alter publication postrider drop table postrider.outbox; {add}; end $$")],
        |inspection| inspection.tables[0].narrowed = true,
    );
    stops(
        Reason::PublicationByPartition,
        &["alter publication postrider set (publish_via_partition_root = true)"],
        |inspection| {
            inspection.tables[0].partitioned = true;
            publication(inspection).via_root = false;
        },
    );
}

#[test]
fn slots() {
    stops(Reason::NoSlot, RECOVER, |inspection| inspection.slot = None);
    stops(Reason::NoSlot, &["postrider slot create"], |inspection| {
        (inspection.slot, inspection.record) = (None, None)
    });
    stops(Reason::SlotLost, RECOVER, |inspection| slot(inspection).wal_status = Some("lost".to_owned()));
    stops(Reason::SlotLost, RECOVER, |inspection| slot(inspection).conflicting = Some(true));
    stops(Reason::SlotLost, RECOVER, |inspection| {
        slot(inspection).invalidation_reason = Some("idle_timeout".to_owned());
    });
    stops(Reason::SlotKind, OTHER_NAME, |inspection| slot(inspection).plugin = None);
    stops(Reason::SlotKind, OTHER_NAME, |inspection| slot(inspection).plugin = Some("wal2json".to_owned()));
    stops(Reason::SlotKind, OTHER_NAME, |inspection| slot(inspection).database = Some("other".to_owned()));
    stops(Reason::SlotKind, OTHER_NAME, |inspection| slot(inspection).temporary = true);
}

#[test]
fn identities() {
    stops(Reason::SlotReplaced, &[ACCEPT], |inspection| {
        slot(inspection).confirmed_flush_lsn = Some(Lsn(0x101))
    });
    stops(Reason::SlotReplaced, &[ACCEPT], |inspection| {
        record(inspection).watermark = None;
        slot(inspection).decoded_txns = Some(4);
    });
    stops(
        Reason::SlotElsewhere,
        &["update postrider.relay set system_identifier = '8', timeline = 1, watermark = null, \
           decoded_txns = 0 where slot = 'postrider'"],
        |inspection| inspection.system_identifier = "8".to_owned(),
    );
    stops(
        Reason::SlotElsewhere,
        &["update postrider.relay set timeline = 2, watermark = null, decoded_txns = 0, gap_from = \
           coalesce(gap_from, confirmed_xid, '0'::xid8), gap_to = pg_snapshot_xmax(pg_current_snapshot()) \
           where slot = 'postrider'"],
        |inspection| inspection.timeline = Some(2),
    );
    // The publication is older than all the slot still reads by, or nobody knows.
    stops(Reason::SlotUnrecorded, &["postrider init"], |inspection| {
        inspection.record = None;
        publication(inspection).xmin_age = 11;
    });
    stops(Reason::PublicationYounger, RECOVER, |inspection| inspection.record = None);
}

#[test]
fn a_column_that_is_not_sent_is_none() {
    let target = target().with_columns(["id"]);
    let mut inspection = healthy();
    assert!(inspection.check_columns(&target).is_ok());
    let problem = inspection.check_columns(&target.clone().with_further()).expect_err("a stop");
    assert_eq!((problem.reason, &problem.cure[..]), (Reason::NoSchema, &["postrider init".to_owned()][..]));
    inspection.tables[0].unpublished = vec!["id".to_owned()];
    for (generated, cure) in [
        (None, &["alter table postrider.outbox alter column id drop expression"][..]),
        (Some(false), &["alter publication postrider set (publish_generated_columns = stored)"]),
        (Some(true), &[]),
    ] {
        publication(&mut inspection).generated = generated;
        let problem = inspection.check_columns(&target).expect_err("a stop");
        assert_eq!(
            (problem.reason, &*problem.cure),
            (Reason::MissingColumn, &cure.iter().map(ToString::to_string).collect::<Vec<_>>()[..])
        );
    }
}

#[test]
fn numbers_are_no_uuids() {
    let wanted = Uuids { column: "id".to_owned(), wanted_by: "message.preset = masstransit".to_owned() };
    let (plain, target) = (target(), target().with_uuids(Some(wanted)));
    let mut inspection = healthy();
    inspection.tables[0].numbers = vec!["aggregate_seq".to_owned()];
    assert_eq!(inspection.check_columns(&target), Ok(()));
    inspection.tables[0].numbers.push("id".to_owned());
    assert_eq!(inspection.check_columns(&plain), Ok(()));
    let problem = inspection.check_columns(&target).expect_err("a stop");
    assert_eq!((problem.reason, &*problem.cure), (Reason::MissingColumn, &[][..]));
    for way in ["message.id = \"{id|uuid}\"", "outbox.id"] {
        assert!(problem.why.contains(way), "{problem}");
    }
}

#[test]
fn a_column_is_added_only_where_that_helps() {
    let wanted = target().with_columns(["listener"]);
    let cure = |target: &RelayTarget| healthy().check_columns(target).expect_err("a stop").cure;
    assert_eq!(cure(&wanted), ["alter table postrider.outbox add column listener text"]);
    // It would hold NULL, and no row would be an event any more.
    assert_eq!(cure(&wanted.clone().with_filters(["listener"])), [""; 0]);
    assert_eq!(cure(&wanted.clone().with_filters(["listener->>name"])), [""; 0]);

    let of_cap = wanted.with_layout(Some("outbox.preset = cap".to_owned()));
    assert_eq!(cure(&of_cap), [""; 0]);
    let mut inspection = healthy();
    inspection.tables[0].exists = false;
    let problem = inspection.check(&of_cap).expect_err("a stop");
    assert_eq!((problem.reason, &*problem.cure), (Reason::NoTable, &[][..]));
    assert!(problem.why.contains("outbox.preset = cap"), "{problem}");
}

#[test]
fn a_large_object_is_no_payload() {
    let mut inspection = healthy();
    inspection.tables[0].columns.push("payload".to_owned());
    inspection.tables[0].large_objects = vec!["payload".to_owned()];
    assert_eq!(inspection.check_columns(&target()), Ok(()));
    let problem = inspection.check_columns(&target().with_payload("payload")).expect_err("a stop");
    assert_eq!(
        problem.cure,
        ["alter table postrider.outbox alter column payload type bytea using lo_get(payload)"]
    );
}
