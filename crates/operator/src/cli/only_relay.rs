//! Lets a command whose configuration names no relay use the only one of its database.

use postrider_config::{Config, ConfigError, Loaded, build};
use postrider_postgres::preflight::recorded_relays::{RecordedRelay, RecordedRelays};
use postrider_postgres::{Admin, TableName};
use postrider_relay::ShellCommand;
use postrider_terminal::notice;

use super::Command;
use crate::commands::consumers::arguments::Consumers;
use crate::commands::quarantine::arguments::Quarantine;
use crate::commands::scheduled::arguments::Scheduled;

/// Replaces the default `postgres.slot` and `postgres.publication` if the database's only relay has another name. The
/// configuration is then not that relay's own, so this fails for a command whose effects depend on its other settings.
pub(crate) async fn use_only_relay(command: &Command, loaded: &mut Loaded) -> Result<(), ConfigError> {
    // A relay with another configuration would misroute the events, and `slot drop` must not guess what it destroys. The
    // other commands here concern no relay.
    let is_exempt = match command {
        Command::Run
        | Command::Slot(_)
        | Command::Config(_)
        | Command::Preview(_)
        | Command::Inbox(_)
        | Command::Parked(_)
        | Command::Queue(_) => true,
        Command::Init(init) => init.inbox,
        Command::Status(status) => status.live,
        _ => false,
    };
    if is_exempt || loaded.names_relay() {
        return Ok(());
    }
    let Some(relay) = Box::pin(only_relay(&loaded.config)).await else { return Ok(()) };
    if relay.slot != loaded.config.postgres.slot && is_meant(&relay, command, &loaded.config) {
        if applies_settings(command) {
            return Err(ask_for_configuration(&relay));
        }
        notice(&format!(
            "postgres.slot is not set, so this applies to {}, the only relay of the database",
            relay.slot
        ));
        loaded.name_relay(relay.slot, relay.publication);
    }
    Ok(())
}

/// Whether the command sends, rebuilds or deletes events as the configuration describes.
fn applies_settings(command: &Command) -> bool {
    match command {
        Command::Replay(args) => !args.cancel && !args.dry_run,
        Command::Verify(verify) => verify.repair,
        Command::Prune(prune) => prune.yes,
        Command::Erase(erase) => erase.yes,
        Command::Quarantine(Quarantine::Retry { remap, .. }) => *remap,
        Command::Scheduled(Scheduled::Remap { .. }) | Command::Consumers(Consumers::Start(_)) => true,
        _ => false,
    }
}

fn ask_for_configuration(RecordedRelay { slot, publication, .. }: &RecordedRelay) -> ConfigError {
    let mut options = ShellCommand::new("--set").argument(&format!("postgres.slot={slot}"));
    if let Some(publication) = publication {
        options = options.option("--set", &format!("postgres.publication={publication}"));
    }
    ConfigError(format!(
        "choose the relay: postgres.slot is not set, and this command depends on settings such as outbox.only and \
         prune.archive_table. Give --config with the file of {slot}, the only relay of the database. If it has no such \
         settings, you can instead add: {options}"
    ))
}

/// The command itself reports a failure to connect or to read.
async fn only_relay(config: &Config) -> Option<RecordedRelay> {
    let admin = Admin::connect(&build::server(config).ok()?).await.ok()?;
    let relays = RecordedRelays::read(&admin, &build::target(config).ok()?).await.ok()?.relays;
    <[_; 1]>::try_from(relays).ok().map(|[relay]| relay)
}

/// A configuration with other tables, or with a broker, may be that of a second relay which is being set up.
fn is_meant(relay: &RecordedRelay, command: &Command, config: &Config) -> bool {
    let reads_configured = !relay.listed.is_empty();
    let names_no_table = config.outbox.table == [TableName::default_outbox()];
    let has_broker = build::publisher(config).is_ok();
    match command {
        Command::Init(_) | Command::Recover(_) => reads_configured && !has_broker,
        Command::Doctor(_) => reads_configured || names_no_table && !has_broker,
        _ => reads_configured || names_no_table,
    }
}
