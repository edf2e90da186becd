//! Lists the long variants that only `cargo xtask test --weekly` runs, so that CI stays within its time limit.
//!
//! A test's label is the name that `--list` prints. An entry matches the labels that begin with it. If the entry contains `*`,
//! the text after that character must match the end of the label.
//!
//! The comment above each group says what the group tests, and which related tests still run in CI.

use anyhow::{Result, ensure};

/// The tests that run alone.
const EXCLUSIVE: [&str; 6] = [
    // These tests run about thirty consumers, and load each according to the speed that it had at the start. Beside other tests,
    // that speed changes, and the servers of those tests get too little CPU time to start.
    "inbox/clients conformance::catching_up::every_",
    // `consumers start` has to outrun writers whose rate does not depend on the machine's load. The first test also limits how
    // long another consumer waits.
    "postrider/real consumers::start::simultaneous_starts",
    "postrider/real model::extended::consumers_are_started_and_edited",
    "postrider/real model::extended::more_consumers_are_started_and_edited",
    // Replicas that get no CPU time for a few seconds unsubscribe at the same moment, and exceed this test's delivery limit.
    "inbox/clients conformance::all::an_outage_of_competing_replicas",
    // An unoptimised relay sends nine million headers within one of the harness's time limits.
    "postrider/real consumers::pruning::extended::more_",
];

const WEEKLY: &[&str] = &[
    // These tests run the simulation with more seeds, and the model with more sequences, rollouts and edits. CI runs a few hundred
    // seeds, one generated and seven recorded sequences, two generated rollouts, and two short series of edits.
    "relay/simulation extended::many_seeds",
    "postrider/real model::extended::more_",
    "postrider/real model::extended::recorded_rollouts",
    "postrider/real gaps::versioned::extended::random_maintenance",
    // These entries repeat fault tests on the current server versions or with polling. CI runs the same tests on the default
    // servers with the WAL source, and repeats other fault tests with polling.
    "postrider/faults * [current servers]",
    "postrider/faults relay::spilling::* [polling]",
    "postrider/faults relay::standby::frozen_* [polling]",
    "postrider/faults relay::standby::relay_frozen_* [polling]",
    "postrider/faults postgres::outages::survives_a_cut* [polling]",
    // These entries repeat tests of marking with polling. CI runs all of them with the WAL source. With polling, it marks, deletes
    // and prunes rows, holds an acknowledgement back for a receipt, and replaces one poller.
    "postrider/real recovery::own_poller::changed_rows::* [polling]",
    "postrider/real recovery::own_poller::failing_marks::* [polling]",
    "postrider/real recovery::own_poller::migrations::* [polling]",
    "postrider/real recovery::own_poller::partitions::* [polling]",
    "postrider/real recovery::own_poller::preparation::* [polling]",
    "postrider/real recovery::own_poller::receipts::a_* [polling]",
    "postrider/real recovery::own_poller::receipts::doctor_* [polling]",
    "postrider/real recovery::own_poller::receipts::marking_* [polling]",
    "postrider/real recovery::own_poller::scenario::a_poller_that_sets* [polling]",
    // These tests complete the work that is stored in the dumps of most releases. CI upgrades every dump, and completes the work
    // of four releases.
    "postrider/real compatibility::extended::more_",
    // CI follows the deployment page on the newest RabbitMQ, which checks more permissions than the default one.
    "postrider/real consumers::deployment::*_as_printed",
    // This test compares 1,300 events that have 7,000 headers each. CI compares 100.
    "postrider/real consumers::pruning::extended::more_",
    // These tests are slow to repeat on the current server versions. CI runs them on the default servers, and repeats those of
    // replication and of the broker's protocol.
    "postrider/real cli::* [current servers]",
    "postrider/real connections::* [current servers]",
    "postrider/real doctor::* [current servers]",
    "postrider/real gaps::* [current servers]",
    "postrider/real inbox::* [current servers]",
    "postrider/real polling::* [current servers]",
    // These tests are slow to repeat on the newest RabbitMQ. CI runs them on the default one, and repeats the other tests of permissions.
    "postrider/real consumers::logins::* [next broker]",
    "postrider/real consumers::start::* [next broker]",
    // CI runs each of these scenarios with two consumer loops, and these tests run it with the other four. CI also runs six basic
    // scenarios with every loop.
    "inbox/clients conformance::all::*::other_loops",
    // These tests repeat two scenarios through a connection pooler. CI runs both with direct connections, and uses the pooler
    // for half of the consumer loops in most other scenarios.
    "inbox/clients conformance::all::deferred_messages_keep_their_order_through_a_pooler",
    "inbox/clients conformance::all::faults_have_the_same_results_in_every_mode_through_a_pooler",
    // These tests run the adapters with their drivers behind PgBouncer and Pgpool-II, and through a restart. CI runs half of the
    // loops through PgBouncer, and the Rust helpers behind both poolers.
    "inbox/clients conformance::poolers::every_",
    "inbox/clients conformance::poolers::some_",
    // These tests start private servers for all six loops. CI runs the loops with TLS, and through outages of both servers.
    "inbox/clients conformance::private_ca::",
    "inbox/clients conformance::outages::a_standby_database",
    // This test takes the database away from four competing replicas. CI does so for an active consumer and its standby.
    "inbox/clients conformance::all::an_outage_of_competing_replicas",
    // This test keeps the database away from a standby for 100 seconds. CI does so for 25 seconds.
    "inbox/clients conformance::all::a_long_outage_blocks_no_standby",
    // This test crashes each loop about thirty times. CI checks that a message is stored before the delivery limit.
    "inbox/clients conformance::all::many_crashes",
    // These tests inject faults while the consumer loops and adapters handle traffic, and wait for their alerts. CI tests the faults
    // without traffic, and checks the alert rules with promtool.
    "inbox/clients conformance::catching_up::",
    "inbox/clients alerts::",
    // This test takes a node away from the RabbitMQ cluster of several replicas. CI runs the replicas on a single node.
    "inbox/clients conformance::replicas::a_cluster",
    // These tests repeat scenarios in the complement of each loop's mode. CI runs them in one mode for each loop.
    "inbox/clients conformance::complement::",
    // This test keeps a synchronous standby away for three minutes. CI makes the same checks for 40 seconds.
    "inbox/clients conformance::synchronous_commit::sessions_stay_bounded",
    // These tests build the libraries of the latest release. CI checks that the SQL functions keep their released signatures.
    "inbox/clients conformance::released::",
    // These tests run the examples of the latest release's manual. CI runs those of today's manual.
    super::released_examples::TESTS,
    // Each of these tests installs another ORM or framework. CI runs the same scenarios with one ORM for each language.
    "inbox/clients conformance::orms::database_sql",
    "inbox/clients conformance::orms::django",
    "inbox/clients conformance::orms::flask_sqlalchemy",
    "inbox/clients conformance::orms::jpa",
    "inbox/clients conformance::orms::prisma",
    "inbox/clients conformance::orms::sqlalchemy_asyncio",
    "inbox/clients frameworks::",
    // These tests build libraries from a Git URL or from a clone without links, and run the manual's Rust service. CI builds the
    // libraries from the checkout.
    "inbox/clients git_urls::",
    "inbox/clients packages::java_packages_the_sql_files",
    // This test lets the connections of HikariCP, Agroal and DBCP go silent several times. CI does so once, with Agroal.
    "inbox/clients packages::several_java_pools",
    // These tests build the manual's examples with the newest versions of their dependencies. CI uses the printed versions.
    "inbox/clients newest::",
    // These tests combine the test helpers and the SQL files with ORMs and migration tools. CI runs the helpers' documented
    // examples, and applies the SQL files with Alembic.
    "inbox/clients testing::helpers_work_inside",
    "inbox/clients testing::sql_files_run_inside_the_transactions_of_more",
    // These tests run the Rust loop beside a neighbour with sqlx 0.9. CI does so with 0.8.
    "inbox/real consumer::neighbour::extended::",
    // These tests use many events. CI lists a small quarantine, measures the relay's memory with a few large rows, and stops a
    // relay under a steady load.
    "postrider/real quarantine::list_and_show::extended::large_list",
    "postrider/real inbox::history::extended::a_long_history",
    "postrider/real replication::large_rows::extended::rows_of_hundreds",
    "postrider/faults relay::memory::extended::broker_outage",
    "postrider/faults relay::memory::extended::large_transaction",
    "postrider/faults relay::sigterm::extended::a_stop_during_a_backlog",
    "postrider/faults relay::memory::extended::huge_row",
    "postrider/faults relay::memory::extended::large_rows",
    "postrider/faults relay::spilling::extended::",
    // These tests fill a database with old rows or many schemas, and measure the work of the commands. CI limits the number of
    // index searches in `prune`, and the work of the inbox's functions.
    "postrider/real aging::",
    // These tests handle rows of many megabytes in the commands, with marking and on slow links. CI delivers and quarantines such rows
    // with both sources.
    "postrider/real cli::large_events::extended::",
    "postrider/real messages::untrusted_rows::extended::",
    "postrider/real replication::large_rows::extended::a_backfill",
    "postrider/real replication::large_rows::extended::marking_",
    "postrider/real replication::large_rows::extended::only_",
    "postrider/real replication::slow_links::",
    // These tests wait for long timeouts or for all attempts while a server is away or a buffer is full. The first tier tests short
    // outages of both servers, a full queue and an undeliverable event.
    "postrider/faults postgres::outages::extended::",
    "postrider/faults quarantine::acknowledgement::extended::",
    "postrider/faults rabbitmq::backpressure::extended::",
    "postrider/faults rabbitmq::close_codes::extended::",
    "postrider/faults rabbitmq::outages::extended::",
    "postrider/real connections::waiting::extended::",
    // Each of these tests starts its own PostgreSQL clusters. The first tier tests promotions, changed addresses, missing standbys and restores.
    // CI also tests a promotion with a standby relay, and `identity new` on a copied database.
    "postrider/real failover::addresses::extended::",
    "postrider/real failover::copies::extended::",
    "postrider/real failover::fleet::",
    "postrider/real failover::healthy_slots::extended::",
    "postrider/real failover::standby_settings::extended::",
    "postrider/real failover::synchronous::extended::",
    "postrider/real failover::upgrade::",
    "postrider/real polling::server_moves::extended::",
    "postrider/real recovery::restore::extended::",
    // These tests check `doctor` with rare problems, other replication tools and Pgpool-II. CI applies its documented fixes for
    // the server, the database and the broker.
    "postrider/real doctor::obstacles::extended::",
    "postrider/real doctor::other_tools::extended::",
    // These tests start a Kubernetes API server. CI renders the chart.
    "postrider/real packaging::helm::extended::the_chart_installs",
    "postrider/real packaging::helm::rollout::",
    // These tests crash the relay or the broker many times. CI kills a relay three times under load. It also kills one that is
    // sending spilled events.
    "postrider/faults relay::sigkill::extended::",
    "postrider/faults relay::crash_loop::extended::",
    "postrider/faults quarantine::crash_during_retry::",
    // Each of these tests starts its own broker with a lower frame or channel limit. CI tests only the lowest value of each.
    "postrider/faults rabbitmq::negotiated_limits::extended::as_many_channels",
    "postrider/faults rabbitmq::negotiated_limits::extended::frame_max",
    "postrider/faults rabbitmq::negotiated_limits::extended::relay_uses_fewer",
    // This test compares streaming with protocol 1 in longer sequences. CI runs one short sequence on each of three server versions.
    "postrider/real replication::streaming::random::extended::more_",
    // These tests shut PostgreSQL down while the relay's buffer is full. CI does so under load, and without a broker.
    "postrider/faults postgres::shutdown::versioned::extended::",
    // These tests wait for the default timeouts on hosts that fail or are slow. CI takes the power from one relay and the broker
    // from another, with the WAL source.
    "postrider/faults hosts::doctor::",
    "postrider/faults hosts::healthy::",
    "postrider/faults hosts::locks::",
    "postrider/faults hosts::takeover::extended::every_",
    // These tests leave a RabbitMQ cluster without a majority of its nodes. CI restarts, freezes and kills a single node.
    "postrider/faults rabbitmq::quorum_loss::",
    "testenv/extended cluster::",
    // This test downloads the servers as a user without root access does. CI runs that user's demo on the installed servers.
    "testenv/extended servers::unpacked_",
    // These tests compare Postrider with psql for each connection parameter, certificate chain and revocation list, and try each
    // login method. CI makes the comparison for single certificates and for the forms of a URL.
    "postrider/real connections::libpq::extended::certificate_chains",
    "postrider/real connections::libpq::extended::every_parameter",
    "postrider/real connections::libpq::extended::revocation_lists",
    "postrider/real connections::tls::extended::",
];

pub(super) fn contains(label: &str) -> bool {
    WEEKLY.iter().any(|entry| matches(entry, label))
}

/// Whether the test runs after all others have finished.
pub(super) fn is_exclusive(label: &str) -> bool {
    EXCLUSIVE.iter().any(|entry| matches(entry, label))
}

/// Returns an error if an entry matches no label, which happens when a listed test is renamed or removed.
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
