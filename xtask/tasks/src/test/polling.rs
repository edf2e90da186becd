//! Lists the tests that also run with the polling source. Each entry is a prefix of `BINARY TEST` in the
//! package `postrider`.

use anyhow::{Result, ensure};

use super::binaries::TestBinary;

/// The tests that do not depend on the source, except for [`WAL_ONLY`].
const SHARED: &[&str] = &[
    "faults ",
    "real connections::outages::",
    "real gaps::pruning::the_row_of_a_quarantined_event",
    "real gaps::versioned::extended::random_maintenance",
    "real inbox::end_to_end::",
    "real messages::",
    "real monitoring::headline::",
    "real monitoring::tail::",
    "real monitoring::traces::",
    "real quarantine::",
    "real recovery::backfill::existing_rows",
    "real recovery::backfill::rows_with_equal",
    "real recovery::own_poller::",
    "real recovery::prune::scheduled",
    "real recovery::replay",
    "real replication::encodings::extended::any_encoding",
    "real replication::partitions::",
    "real replication::table_changes::versioned::ddl_under_load",
    "real replication::transactions::row_deleted",
];

/// Tests of slots, publications, walsenders and logical messages.
const WAL_ONLY: &[&str] = &[
    // These tests choose their sources themselves.
    "faults hosts::",
    "real messages::guard::an_init_that_does_not_own",
    "real messages::guard::no_message_differs",
    "real recovery::own_poller::preparation::a_prepared_relay_can_still_start_over",
    "real recovery::own_poller::preparation::a_relay_that_has_run",
    "faults postgres::idle_slot::",
    "faults postgres::outages::survives_walsender_termination",
    "faults postgres::publication_changes::",
    "real messages::custom_tables::logical_message",
    "real quarantine::edited_rows::retried_message_equals",
    "real quarantine::ordering::relay_that_lost_its_slot",
    "real quarantine::timers::a_recovery_does_not_revive",
    // It relies on the checkpoint that only the WAL source stores when it stops.
    "real quarantine::timers::extended::the_relay_deletes",
    "real quarantine::undeliverable::logical_message",
];

/// The shared tests that the second tier repeats. They cover the code in which the sources differ.
const SECOND_TIER: &[&str] = &[
    "faults postgres::outages::survives_a_cut_inside_a_frame",
    "faults postgres::outages::versioned::survives_sigkill",
    "faults quarantine::acknowledgement::event_is_outstanding",
    "faults relay::buffer_limits::reading_pauses",
    "faults relay::sigterm::graceful_shutdown",
    "faults relay::spilling::a_busy_aggregate",
    "faults relay::spilling::a_request",
    "faults relay::spilling::reading_pauses",
    "faults relay::spilling::scheduled",
    "faults relay::standby::",
    "real messages::custom_tables::debezium_preset_maps",
    "real messages::payloads::",
    "real monitoring::tail::tail_payload",
    "real monitoring::traces::quarantined",
    "real quarantine::end_to_end::",
    "real quarantine::fired_timers::",
    "real recovery::backfill::existing_rows",
    "real recovery::own_poller::",
    "real recovery::replay::",
    "real replication::partitions::",
    "real replication::table_changes::versioned::ddl_under_load",
];

pub(super) fn is_shared(binary: &TestBinary, test: &str) -> bool {
    lists(SHARED, binary, test) && !lists(WAL_ONLY, binary, test)
}

pub(super) fn is_in_second_tier(binary: &TestBinary, test: &str) -> bool {
    is_shared(binary, test) && lists(SECOND_TIER, binary, test)
}

/// Fails if an entry matches nothing, so that a renamed test cannot drop out unnoticed.
pub(super) fn check_lists(binaries: &[TestBinary]) -> Result<()> {
    for entry in [SHARED, WAL_ONLY, SECOND_TIER].concat() {
        let found =
            binaries.iter().any(|binary| binary.tests.iter().any(|test| lists(&[entry], binary, test)));
        ensure!(found, "find a test for {entry:?}: update the entry in {}", file!());
    }
    Ok(())
}

fn lists(entries: &[&str], binary: &TestBinary, test: &str) -> bool {
    let name = format!("{} {test}", binary.target);
    binary.package == "postrider" && entries.iter().any(|entry| name.starts_with(entry))
}
