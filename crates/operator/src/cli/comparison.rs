//! Compares the configuration with the database's record, before a command sends, rebuilds or deletes events.

use postrider_config::recorded::{Difference, Subject, differences};
use postrider_config::{Config, ConfigError, build};
use postrider_lookup::broker::check_broker;
use postrider_postgres::preflight::recorded_relays::RecordedRelays;
use postrider_postgres::preflight::tables::settings::Recorded;
use postrider_postgres::preflight::{self, Intent};
use postrider_terminal::notice;
use postrider_terminal::table::escape;

use super::Command;
use crate::commands::consumers::arguments::Consumers;
use crate::commands::quarantine::arguments::Quarantine;
use crate::commands::scheduled::arguments::Scheduled;
use crate::connection::connect_to_schema;

/// How a command depends on the configuration.
struct Dependence {
    subjects: &'static [Subject],
    /// False for a preview, which only warns.
    acts: bool,
}

impl Dependence {
    /// Returns `None` for a command whose effect does not depend on the recorded settings, and for `run` and `init`, which
    /// introduce new ones.
    fn of(command: &Command, config: &Config) -> Option<Self> {
        const SENDING: &[Subject] = &[Subject::Rows, Subject::Messages];
        const RELAYING: &[Subject] = &[Subject::Rows, Subject::Messages, Subject::Unrouted];
        // Only the messages say which events a consumer gets.
        let deleting: &'static [Subject] = if config.consumers.is_empty() {
            &[Subject::Rows, Subject::Archive]
        } else {
            &[Subject::Rows, Subject::Archive, Subject::Messages]
        };
        let (subjects, acts) = match command {
            Command::Prune(args) => (deleting, args.yes),
            Command::Erase(args) => (deleting, args.yes),
            Command::Replay(args) if !args.cancel => (SENDING, !args.dry_run),
            Command::Recover(args) if !args.dismiss => (RELAYING, !args.dry_run),
            Command::Verify(args) if args.repair => (SENDING, true),
            Command::Quarantine(Quarantine::Retry { remap: true, .. })
            | Command::Scheduled(Scheduled::Remap { .. })
            | Command::Consumers(Consumers::Start(_)) => (SENDING, true),
            _ => return None,
        };
        Some(Self { subjects, acts })
    }

    fn refuse_or_warn(&self, problem: &str) -> Result<(), ConfigError> {
        if self.acts {
            return Err(ConfigError(format!(
                "confirm the relay's settings, so nothing was changed: {problem}"
            )));
        }
        notice(problem);
        Ok(())
    }
}

/// Fails if the command has settings or a broker that differ from the relay's, or if their record cannot be read. `is_chosen` says that
/// the configuration has not named the relay.
pub(super) async fn compare(command: &Command, config: &Config, is_chosen: bool) -> anyhow::Result<()> {
    // Without a database the command cannot act, and explains that itself.
    let Some(dependence) = Dependence::of(command, config).filter(|_| config.postgres.url.is_some()) else {
        return Ok(());
    };
    let (target, admin) = (build::target(config)?, connect_to_schema(config).await?);
    let relays = RecordedRelays::read(&admin, &target).await?;
    let is_recovery = matches!(command, Command::Recover(_));
    let slots = match relays.relays.iter().find(|relay| relay.slot == target.slot()) {
        Some(relay) => vec![relay.slot.clone()],
        None if is_recovery => Vec::new(),
        // The name may have been forgotten together with the other settings.
        None => relays.other_readers(target.slot()),
    };
    for slot in slots {
        let record = Recorded::read(&admin, &slot).await?;
        let mut found = differences(config, &record, dependence.subjects);
        found.retain(|difference| !config.accepts_difference(difference.key));
        if !found.is_empty() {
            // A configuration that is meant for another outbox has a more useful error.
            let intent = if is_recovery { Intent::SetUp } else { Intent::UseTables };
            preflight::check_configuration(&admin, &target, intent).await?;
            dependence.refuse_or_warn(&describe(&slot, &record, &found))?;
        } else if record.is_earlier_release && is_chosen {
            dependence.refuse_or_warn(&format!(
                "the relay {slot} is of an earlier release, which does not record its settings. Give --config with its file, \
                 or set postgres.slot and postgres.publication if it has no settings such as outbox.only"
            ))?;
        }
    }
    // A recovery connects to the broker, and compares it then.
    if dependence.acts && !is_recovery {
        Box::pin(check_broker(config, &admin)).await?;
    }
    Ok(())
}

fn describe(slot: &str, record: &Recorded, found: &[Difference<'_>]) -> String {
    let owner = if record.relay.is_some() { "the relay" } else { "the last init of the relay" };
    let mut lines = vec![format!("the configuration differs from that of {owner} {slot}")];
    for Difference { key, recorded, configured } in found {
        let [recorded, configured] = [recorded, configured].map(|value| value.unwrap_or("the default"));
        lines.push(format!("  {}: {} there, but {configured} here", escape(key), escape(recorded)));
    }
    let keys: Vec<_> = found.iter().map(|difference| difference.key).collect();
    lines.push(format!(
        "Give --config with the relay's file. If you are changing a setting, restart the relay with it first, or add \
         --accept-difference {}",
        escape(&keys.join(","))
    ));
    lines.join("\n")
}
