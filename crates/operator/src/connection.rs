//! Connects to the outbox's database, and compares the configuration with what it records.

use std::time::Duration;

use postrider_config::{Config, ConfigError, build};
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, Error, RelayTarget, Server};
use postrider_terminal::{notice, print_stderr};

/// The settings for the database at `postgres.url`. Only the operator decides how long a command may take.
pub(crate) fn server(config: &Config) -> Result<Server, ConfigError> {
    Ok(build::server(config)?.without_deadlines(report_wait))
}

pub(crate) fn report_wait(what: &str, waited: Duration) {
    print_stderr(&format!("waiting for PostgreSQL to {what}: {} s so far", waited.as_secs()));
}

pub(crate) async fn connect(config: &Config) -> anyhow::Result<Admin> {
    Ok(Admin::connect(&server(config)?).await?)
}

/// Connects for a command that uses the relays' tables, and refuses a schema that is too old.
pub(crate) async fn connect_to_schema(config: &Config) -> anyhow::Result<Admin> {
    let admin = connect(config).await?;
    preflight::require_supported_schema(&admin).await?;
    Ok(admin)
}

/// Connects for a command that concerns the configured relay, checks the schema, and calls [`check_configuration`].
pub(crate) async fn connect_to_relay(config: &Config, intent: Intent) -> anyhow::Result<Admin> {
    let (target, admin) = (build::target(config)?, connect_to_schema(config).await?);
    check_configuration(&admin, &target, intent).await?;
    Ok(admin)
}

/// Warns if the configuration differs from what the database records, and fails if the command would harm another outbox.
pub(crate) async fn check_configuration(
    admin: &Admin,
    target: &RelayTarget,
    intent: Intent,
) -> Result<(), Error> {
    for warning in preflight::check_configuration(admin, target, intent).await? {
        notice(&warning.to_string());
    }
    Ok(())
}

/// Warns a command that selects rows by their time if those times are not in UTC.
pub(crate) async fn check_event_times(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    for warning in preflight::check_event_times(admin, target).await? {
        notice(&warning.to_string());
    }
    Ok(())
}
