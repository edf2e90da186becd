//! Lists the long variants that only `cargo xtask test --weekly` runs, so that CI stays within its time limit.
//!
//! Each entry is a prefix of a test's label, optionally followed by `*` and a suffix. Each comment names the short form that
//! stays in CI.

use anyhow::{Result, ensure};

const WEEKLY: &[&str] = &[
    // More seeds and sequences. CI runs the first seeds, one generated sequence and the sequences about timers and erasure.
    "relay/simulation extended::many_seeds",
    "postrider/real model::extended::more_",
    // Repetitions of fault tests. CI runs each on the default servers with the WAL source, and the others also with polling.
    "postrider/faults * [current servers]",
    "postrider/faults relay::spilling::a_request* [polling]",
    "postrider/faults relay::spilling::reading_pauses* [polling]",
    "postrider/faults postgres::outages::survives_a_cut* [polling]",
    // Slow repetitions on the current servers. CI repeats the other version-dependent tests.
    "postrider/real cli::getting_started::* [current servers]",
    "postrider/real doctor::* [current servers]",
    "postrider/real gaps::versioned::extended::random_maintenance* [current servers]",
    // CI runs the same scenarios without the pooler, and one loop of each other scenario through it.
    "inbox/clients conformance::all::deferred_messages_keep_their_order_through_a_pooler",
    "inbox/clients conformance::all::faults_have_the_same_results_in_every_mode_through_a_pooler",
    // One scenario with further third-party packages. CI runs one ORM for each language, and two frameworks.
    "inbox/clients conformance::orms::database_sql",
    "inbox/clients conformance::orms::django",
    "inbox/clients conformance::orms::jpa",
    "inbox/clients conformance::orms::prisma",
    "inbox/clients conformance::orms::sqlalchemy_asyncio",
    "inbox/clients frameworks::celery",
    "inbox/clients frameworks::nestjs",
    "inbox/clients frameworks::spring_amqp",
    // CI runs the examples of the test helpers, and applies the SQL files inside a plain transaction.
    "inbox/clients testing::helpers_work_inside",
    "inbox/clients testing::sql_files_run_inside",
    // Larger volumes. CI measures the memory for large rows, stops a relay under a steady load, and lists few events.
    "postrider/real quarantine::list_and_show::extended::large_list",
    "postrider/faults relay::memory::extended::broker_outage",
    "postrider/faults relay::memory::extended::large_transaction",
    "postrider/faults relay::sigterm::extended::a_stop_during_a_backlog",
    // Longer series of crashes. CI runs three kills and the other crash loop, and kills a relay while it sends stored events.
    "postrider/faults relay::sigkill::extended::",
    "postrider/faults relay::crash_loop::extended::slot_advances",
    "postrider/faults quarantine::crash_during_retry::",
    // Further limits, each with a broker of its own. CI runs the smallest frame size and the smallest number of channels.
    "postrider/faults rabbitmq::negotiated_limits::extended::as_many_channels",
    "postrider/faults rabbitmq::negotiated_limits::extended::frame_max",
    "postrider/faults rabbitmq::negotiated_limits::extended::relay_uses_fewer",
    // CI runs the same shutdown behind a proxy.
    "postrider/faults postgres::shutdown::versioned::extended::saturated_relay_does_not",
    // Clusters of brokers. CI stalls a route on a single node, and stops one node of two.
    "postrider/faults rabbitmq::quorum_loss::",
    "postrider/real failover::fleet::",
    // CI compares single certificates and every parameter with psql.
    "postrider/real connections::libpq::extended::certificate_chains",
    "postrider/real connections::libpq::extended::revocation_lists",
];

pub(super) fn contains(label: &str) -> bool {
    WEEKLY.iter().any(|entry| matches(entry, label))
}

/// Fails if an entry matches none of the labels, so that the list stays accurate when a test is renamed.
pub(super) fn check_list(labels: &[String]) -> Result<()> {
    for entry in WEEKLY {
        let found = labels.iter().any(|label| matches(entry, label));
        ensure!(found, "find a test for {entry:?}: update the entry in {}", file!());
    }
    Ok(())
}

fn matches(entry: &str, label: &str) -> bool {
    let (prefix, suffix) = entry.split_once('*').unwrap_or((entry, ""));
    label.starts_with(prefix) && label.ends_with(suffix)
}
