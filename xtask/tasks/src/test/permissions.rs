//! Lists the tests in which a RabbitMQ user has restricted permissions. The second tier repeats them on the newest RabbitMQ,
//! which requires a permission for a passive declaration. The other brokers do not.
//!
//! Each entry is a prefix of a test's label.

use anyhow::{Result, ensure};

const TESTS: &[&str] = &[
    "postrider/real connections::standby::a_standby_that_cannot_publish",
    "postrider/real consumers::deployment::",
    "postrider/real consumers::logins::the_printed_permissions",
    "postrider/real doctor::features::the_canary_works",
    "postrider/real doctor::obstacles::extended::obstacles_in_the_broker",
    "postrider/real find::resend::a_replay_that_the_relay_may_not_publish",
    "postrider/real find::verify::slips::the_manuals_permission",
    "postrider/real inbox::history::a_queue_with_live_events",
    "postrider/real consumers::start::a_queue_gets_a_new_pattern",
    "postrider/real inbox::queue_declare::versioned::a_wildcard",
    "postrider/real monitoring::canary::canary_without_broker_permissions",
    "postrider/real quarantine::blocked::a_replay_that_the_broker_refuses",
    "rabbitmq/real outages::a_missing_configure_permission",
    "rabbitmq/real quorum_parking::versioned::a_user_who_cannot_republish",
];

pub(super) fn contains(label: &str) -> bool {
    TESTS.iter().any(|entry| label.starts_with(entry))
}

/// Fails if an entry matches no label, so that a renamed test cannot drop out unnoticed.
pub(super) fn check_list(labels: &[String]) -> Result<()> {
    for entry in TESTS {
        let found = labels.iter().any(|label| label.starts_with(entry));
        ensure!(found, "find a test for {entry:?}: update the entry in {}", file!());
    }
    Ok(())
}
