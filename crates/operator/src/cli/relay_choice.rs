//! Lets a command whose configuration names no relay use the only one of its database.

use postrider_config::{Config, Loaded, build};
use postrider_postgres::preflight::recorded_relays::{RecordedRelay, RecordedRelays};
use postrider_postgres::{Admin, TableName};
use postrider_terminal::notice;

use super::Command;
use crate::commands::identity::arguments::IdentityCommand;

/// Replaces the default `postgres.slot` and `postgres.publication` if the database's only relay has another name, and returns
/// whether it has done so.
pub(super) async fn use_only_relay(command: &Command, loaded: &mut Loaded) -> bool {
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
        Command::Identity(identity) => !matches!(identity, IdentityCommand::Show),
        Command::Init(init) => init.inbox,
        Command::Status(status) => status.live,
        _ => false,
    };
    if is_exempt || loaded.names_relay() {
        return false;
    }
    let Some(relay) = Box::pin(only_relay(&loaded.config)).await else { return false };
    let is_chosen = relay.slot != loaded.config.postgres.slot && is_meant(&relay, command, &loaded.config);
    if is_chosen {
        notice(&format!(
            "postgres.slot is not set, so this applies to {}, the only relay of the database",
            relay.slot
        ));
        loaded.name_relay(relay.slot, relay.publication);
    }
    is_chosen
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
