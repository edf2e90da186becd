//! Implementations of all subcommands except `run` and plain `config`.

mod backfill;
mod column_types;
mod completions;
mod consumers;
mod doctor;
mod erase;
mod existing_rows;
mod find;
mod from_table;
mod inbox;
mod init;
mod listing;
mod live;
mod only_relay;
mod parked;
mod preview;
mod prune;
mod quarantine;
mod queue;
mod recover;
mod remap;
mod replay;
mod reply_to;
mod route;
mod row_selection;
mod selection;
mod setup_progress;
mod slot;
mod sql;
mod status;
mod status_column;
mod tail;
mod unread;
mod verify;

use std::process::ExitCode;
use std::time::Duration;

use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{Admin, Error, RelayTarget, Server};
use postrider_service::config::{Config, ConfigError, build};
use postrider_service::output::{notice, print_stderr};

pub use completions::{completions, man};
pub use consumers::consumers;
pub use doctor::doctor;
pub use doctor::findings_reference;
pub use erase::erase;
pub use find::find;
pub use from_table::from_table;
pub use inbox::inbox;
pub use init::init;
pub use live::live;
pub use only_relay::use_only_relay;
pub use parked::parked;
pub use preview::preview;
pub use prune::prune;
pub use quarantine::{quarantine, scheduled};
pub use queue::queue;
pub use recover::recover;
pub use replay::{cancel_replays, replay};
pub use slot::slot;
pub use sql::sql;
pub use status::status;
pub use tail::tail;
pub use verify::{compare_for_pruning, verify};

/// The exit code for a usage error, such as a missing `--yes`. Nothing has been changed.
const EXIT_USAGE: u8 = 2;

/// The settings for the database at `postgres.url`. Only the operator decides how long a command may take.
fn server(config: &Config) -> Result<Server, ConfigError> {
    Ok(build::server(config)?.without_deadlines(report_wait))
}

fn report_wait(what: &str, waited: Duration) {
    print_stderr(&format!("waiting for PostgreSQL to {what}: {} s so far", waited.as_secs()));
}

async fn connect(config: &Config) -> anyhow::Result<Admin> {
    Ok(Admin::connect(&server(config)?).await?)
}

/// Connects for a command that uses the relays' tables, and refuses a schema that is too old.
async fn connect_to_schema(config: &Config) -> anyhow::Result<Admin> {
    let admin = connect(config).await?;
    preflight::require_supported_schema(&admin).await?;
    Ok(admin)
}

/// Connects for a command that concerns the configured relay, checks the schema, and calls [`check_configuration`].
async fn connect_to_relay(config: &Config, intent: Intent) -> anyhow::Result<Admin> {
    let (target, admin) = (build::target(config)?, connect_to_schema(config).await?);
    check_configuration(&admin, &target, intent).await?;
    Ok(admin)
}

/// Warns if the configuration differs from what the database records, and fails if the command would harm another outbox.
async fn check_configuration(admin: &Admin, target: &RelayTarget, intent: Intent) -> Result<(), Error> {
    for warning in preflight::check_configuration(admin, target, intent).await? {
        notice(&warning.to_string());
    }
    Ok(())
}

/// Warns a command that selects rows by their time if those times are not in UTC.
async fn check_event_times(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    for warning in preflight::check_event_times(admin, target).await? {
        notice(&warning.to_string());
    }
    Ok(())
}

fn exit_code(success: bool) -> ExitCode {
    if success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints why the command did not finish its work, and returns the exit code for that.
fn failure(message: &str) -> ExitCode {
    notice(message);
    ExitCode::FAILURE
}

/// Prints why the command needs `--yes`, and returns the exit code for that.
fn unconfirmed(message: &str) -> ExitCode {
    notice(message);
    ExitCode::from(EXIT_USAGE)
}
