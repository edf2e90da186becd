//! `postrider slot`: lists, creates, adopts, drops and advances replication slots.
//!
//! Without `--yes`, `adopt`, `drop` and `advance` only report what would be lost.

mod adopt;
pub(crate) mod arguments;

use std::process::ExitCode;

use anyhow::bail;
use postrider_config::{Config, ConfigError, build};
use postrider_postgres::preflight::identity::Identity;
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::{
    Admin, AdvanceTo, Error, Progress, Reason, Skipped, Slot, SlotOptions, Source, UnsentEvents, literal,
    marking, setup,
};
use postrider_relay::{Lsn, ShellCommand};
use postrider_service::run::recovery::facts::Holder;
use postrider_service::run::recovery::named_slot::NamedSlot;
use postrider_service::run::recovery::plan::{Policy, Step};
use postrider_terminal::table::{self, count, or_dash, print_table, size_cell};
use postrider_terminal::{notice, print, print_json};
use serde::Serialize;

use self::arguments::SlotCommand;
use crate::connection::{check_configuration, connect, connect_to_relay, connect_to_schema};
use crate::decisions::unread::Unread;
use crate::decisions::unread_report::UnreadJson;
use crate::exit::{EXIT_USAGE, unconfirmed};
use crate::setup::existing_rows;
use crate::setup::progress::{print_progress, print_waiting};

/// Runs a subcommand of `postrider slot`.
pub(crate) async fn slot(config: &Config, command: &SlotCommand) -> anyhow::Result<ExitCode> {
    let configured = &config.postgres.slot;
    let name = |name: &Option<String>| name.clone().unwrap_or_else(|| configured.clone());
    // A slot that is named on the command line need not belong to the configured outbox.
    let connect_for = async |name: &Option<String>| match name {
        Some(_) => connect_to_schema(config).await,
        None => connect_to_relay(config, Intent::ChangeRelay).await,
    };
    match command {
        SlotCommand::List(output) => list(&connect(config).await?, output.json).await,
        SlotCommand::Create { name: wanted, creation, output } => {
            create(config, &name(wanted), creation.options(config), output.json).await
        }
        SlotCommand::Forget { name: wanted, yes } => {
            forget(&connect_for(wanted).await?, &name(wanted), *yes).await
        }
        SlotCommand::Adopt { name: wanted, yes, output } => {
            let mut config = config.clone();
            config.postgres.slot = name(wanted);
            let target = build::target(&config)?;
            let admin = connect_to_relay(&config, Intent::SetUp).await?;
            adopt::adopt(&config, &admin, &target, *yes, output.json).await
        }
        SlotCommand::Drop { name: wanted, yes, output } => {
            drop_slot(config, &connect_for(wanted).await?, wanted.as_deref(), *yes, output.json).await
        }
        SlotCommand::Advance { name: wanted, to, yes, output } => {
            advance(config, &connect_for(wanted).await?, wanted.as_deref(), *to, *yes, output.json).await
        }
    }
}

/// One element of `slot list --json`.
#[derive(Serialize)]
struct SlotJson<'a> {
    slot: &'a str,
    /// The output plugin; null for a physical slot.
    plugin: Option<&'a str>,
    database: Option<&'a str>,
    /// The server process that is using the slot, if any.
    active_pid: Option<i32>,
    /// `reserved`, `extended`, `unreserved` or `lost`.
    wal_status: Option<&'a str>,
    confirmed_flush_lsn: Option<String>,
    restart_lsn: Option<String>,
    /// Bytes of WAL that have not been acknowledged.
    lag_bytes: Option<i64>,
    /// Bytes of WAL that the server retains for the slot.
    retained_bytes: Option<i64>,
    /// Bytes of WAL that can be written before the slot may be invalidated. Null if there is no limit.
    safe_bytes: Option<i64>,
    /// Whether the slot is synchronised to standbys. Null before PostgreSQL 17.
    failover: Option<bool>,
    /// Whether the slot is recorded in `postrider.relay`, which the relay requires.
    recorded: bool,
}

impl<'a> From<&'a Slot> for SlotJson<'a> {
    fn from(slot: &'a Slot) -> Self {
        Self {
            slot: &slot.name,
            plugin: slot.plugin.as_deref(),
            database: slot.database.as_deref(),
            active_pid: slot.active_pid,
            wal_status: slot.wal_status.as_deref(),
            confirmed_flush_lsn: slot.confirmed_flush_lsn.map(|lsn| lsn.to_string()),
            restart_lsn: slot.restart_lsn.map(|lsn| lsn.to_string()),
            lag_bytes: slot.lag_bytes,
            retained_bytes: slot.retained_bytes,
            safe_bytes: slot.safe_bytes,
            failover: slot.failover,
            recorded: slot.recorded,
        }
    }
}

const HEADER: [&str; 11] = [
    "slot",
    "plugin",
    "database",
    "active",
    "wal",
    "confirmed",
    "restart",
    "lag",
    "retained",
    "safe",
    "recorded",
];

async fn list(admin: &Admin, json: bool) -> anyhow::Result<ExitCode> {
    let slots = setup::slot_list(admin).await?;
    if json {
        let output: Vec<SlotJson<'_>> = slots.iter().map(SlotJson::from).collect();
        return print_json(&output).map(|()| ExitCode::SUCCESS);
    }
    let row = |slot: &Slot| {
        vec![
            slot.name.clone(),
            or_dash(slot.plugin.as_ref()),
            or_dash(slot.database.as_ref()),
            slot.active_pid.map_or_else(|| "no".to_owned(), |pid| format!("pid {pid}")),
            or_dash(slot.wal_status.as_ref()),
            or_dash(slot.confirmed_flush_lsn),
            or_dash(slot.restart_lsn),
            or_dash(slot.lag_bytes.map(size_cell)),
            or_dash(slot.retained_bytes.map(size_cell)),
            or_dash(slot.safe_bytes.map(size_cell)),
            if slot.recorded { "yes" } else { "no" }.to_owned(),
        ]
    };
    print_table(&HEADER, slots.iter().map(row))?;
    Ok(ExitCode::SUCCESS)
}

/// The output of `slot create --json`.
#[derive(Serialize)]
struct CreateJson<'a> {
    slot: &'a str,
    /// False if the slot already existed.
    created: bool,
}

async fn create(config: &Config, name: &str, options: SlotOptions, json: bool) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?.with_slot(name).map_err(|error| ConfigError(error.to_string()))?;
    let admin = connect_to_schema(config).await?;
    check_configuration(&admin, &target, Intent::SetUp).await?;
    let on_progress =
        &mut |progress: Progress| if json { print_waiting(&progress) } else { print_progress(&progress) };
    let is_new =
        preflight::inspect(&admin, &target).await.is_ok_and(|inspection| inspection.record.is_none());
    if is_new && let Some(problem) = marking::check_partition_keys(&admin, &target).await?.pop() {
        return Err(postrider_postgres::Error::from(problem).into());
    }
    let expects_no_rows = is_new && config.outbox.marking().is_none();
    if expects_no_rows {
        existing_rows::refuse(&admin, &target).await?;
    }
    marking::delete_orphaned_receipts(&admin, name).await?;
    let created = setup::slot_create(&admin, &target, options, on_progress).await?;
    if expects_no_rows {
        existing_rows::record_late_arrivals(&admin, &target).await?;
    }
    if is_new {
        // `consumers apply` needs the identity to record this outbox in an inbox. Older schemas have no column for it.
        if Identity::read(&admin, name).await?.is_recordable {
            Identity::assign(&admin, name).await?;
        }
        marking::record_set_up(&admin, &target, Some(Skipped::Undecided)).await?;
    }
    if json {
        return print_json(&CreateJson { slot: name, created }).map(|()| ExitCode::SUCCESS);
    }
    Ok(ExitCode::SUCCESS)
}

/// The output of `slot drop --json`.
#[derive(Serialize)]
struct DropJson<'a> {
    slot: &'a str,
    /// False without `--yes`.
    dropped: bool,
    /// Bytes of WAL that had not been acknowledged.
    lost_bytes: Option<i64>,
    /// The events that stay in `postrider.quarantine`. Null if the role may not read that table.
    stored: Option<UnsentEvents>,
    /// Only in a preview.
    #[serde(flatten)]
    unread: UnreadJson,
}

async fn drop_slot(
    config: &Config,
    admin: &Admin,
    name: Option<&str>,
    yes: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let slot = change(admin, &mut NamedSlot::new(admin, name, config), Policy::Drop, yes).await?;
    let name = &slot.name;
    let unread = if yes { UnreadJson::default() } else { preview_unread(config, admin, &slot).await? };
    let lost = slot.lag_bytes.map_or_else(|| "an unknown amount".to_owned(), table::bytes);
    if !yes {
        let position = slot.confirmed_flush_lsn.map_or_else(String::new, |lsn| format!(" after {lsn}"));
        notice(&format!(
            "dropping the slot {name} loses every event that it has not delivered: {lost} of \
             WAL{position}; add --yes to confirm"
        ));
    } else if !json {
        print(&format!("slot {name}: dropped, with {lost} of WAL undelivered\n"))?;
    }
    let stored =
        if slot.elsewhere { Some(UnsentEvents::default()) } else { unsent_events(admin, name).await? };
    if let Some(events) = stored.and_then(describe) {
        notice(&format!(
            "the relay has also stored {events}, and cannot send them without a slot. To send them, run postrider \
             recover with its configuration; to delete them, run {}",
            ShellCommand::new("postrider slot forget").argument(name).flags("--yes")
        ));
    }
    if json {
        print_json(&DropJson { slot: name, dropped: yes, lost_bytes: slot.lag_bytes, stored, unread })?;
    }
    Ok(ExitCode::from(if yes { 0 } else { EXIT_USAGE }))
}

/// Adds the number of the slot's events to a preview. Only the configured relay's tables are known. A confirmed command does not
/// search them, because it may be needed to free a full disk.
async fn preview_unread(config: &Config, admin: &Admin, slot: &Slot) -> anyhow::Result<UnreadJson> {
    if !slot.recorded || slot.name != config.postgres.slot {
        return Ok(UnreadJson::default());
    }
    let unread = UnreadJson::with_notices(Box::pin(Unread::all(admin, &build::target(config)?)).await);
    if unread.events > 0 {
        notice(&format!(
            "the outbox has {} that the relay has neither stored nor acknowledged",
            count(unread.events, "event")
        ));
    }
    Ok(unread)
}

/// Counts the relay's stored events, unless the role may not read them.
async fn unsent_events(admin: &Admin, slot: &str) -> Result<Option<UnsentEvents>, Error> {
    match UnsentEvents::count(admin, slot).await {
        Err(Error::Stop(problem)) if problem.reason == Reason::Rights => Ok(None),
        counts => counts.map(Some),
    }
}

/// Formats the counts, as in "3 unsent events (2 quarantined, 1 scheduled)". Returns `None` if there is no event.
fn describe(UnsentEvents { quarantined, waiting, scheduled }: UnsentEvents) -> Option<String> {
    let states = [(quarantined, "quarantined"), (waiting, "waiting"), (scheduled, "scheduled")];
    let parts: Vec<_> = states
        .iter()
        .filter(|(events, _)| *events > 0)
        .map(|(events, state)| format!("{events} {state}"))
        .collect();
    let total = quarantined + waiting + scheduled;
    (total > 0).then(|| format!("{} ({})", count(total, "unsent event"), parts.join(", ")))
}

/// The output of `slot advance --json`.
#[derive(Serialize)]
struct AdvanceJson<'a> {
    slot: &'a str,
    /// False without `--yes`.
    advanced: bool,
    /// The previous position.
    from_lsn: Option<String>,
    /// The new or requested position. Null for `--to end` without `--yes`.
    to_lsn: Option<String>,
    /// Only in a preview.
    #[serde(flatten)]
    unread: UnreadJson,
}

async fn advance(
    config: &Config,
    admin: &Admin,
    name: Option<&str>,
    to: AdvanceTo,
    yes: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let mut named = NamedSlot::new(admin, name, config);
    named.position = to;
    let slot = change(admin, &mut named, Policy::Advance, yes).await?;
    let name = &slot.name;
    // An outbox row does not show on which side of a position it was committed.
    let unread = if yes || to != AdvanceTo::End {
        UnreadJson::default()
    } else {
        preview_unread(config, admin, &slot).await?
    };
    let from = or_dash(slot.confirmed_flush_lsn);
    let new_lsn = match named.position {
        AdvanceTo::Lsn(lsn) => Some(lsn),
        AdvanceTo::End => None,
    };
    let description = new_lsn.map_or_else(|| "the end of the WAL".to_owned(), |lsn| lsn.to_string());
    if yes {
        Skipped::SinceCheckpoint.record(admin, name).await?;
        if !json {
            print(&format!("slot {name}: advanced from {from} to {description}\n"))?;
        }
    } else {
        notice(&format!(
            "advancing the slot {name} from {from} to {description} loses every event between: {}; \
             add --yes to confirm",
            skipped_wal(&slot, to)
        ));
    }
    if json {
        let from_lsn = slot.confirmed_flush_lsn.map(|lsn| lsn.to_string());
        let to_lsn = new_lsn.map(|lsn| lsn.to_string());
        print_json(&AdvanceJson { slot: name, advanced: yes, from_lsn, to_lsn, unread })?;
    }
    Ok(ExitCode::from(if yes { 0 } else { EXIT_USAGE }))
}

/// Formats the amount of WAL that advancing to `to` would skip.
fn skipped_wal(slot: &Slot, to: AdvanceTo) -> String {
    let bytes = match (to, slot.confirmed_flush_lsn) {
        (AdvanceTo::End, _) => slot.lag_bytes,
        (AdvanceTo::Lsn(Lsn(to)), Some(Lsn(from))) => i64::try_from(to.saturating_sub(from)).ok(),
        (AdvanceTo::Lsn(_), None) => None,
    };
    bytes.map_or_else(|| "an unknown amount".to_owned(), |bytes| format!("{} of WAL", table::bytes(bytes)))
}

async fn forget(admin: &Admin, name: &str, yes: bool) -> anyhow::Result<ExitCode> {
    if !yes {
        let stored = unsent_events(admin, name).await?.and_then(describe);
        let stored = stored
            .map_or_else(String::new, |events| format!(", and {events} that it has stored would be deleted"));
        return Ok(unconfirmed(&format!(
            "prune could then delete rows that the slot {name} has not delivered{stored}; add --yes to confirm"
        )));
    }
    if preflight::source(admin, name).await? == Source::Polling {
        bail!(
            "forget the relay {name}: it polls; remove it with: select postrider.stop_polling({}); if it has stored \
             events, repeat this command afterwards to delete them",
            literal(name)
        );
    }
    let was_recorded = setup::slot_forget(admin, name).await?;
    marking::delete_orphaned_receipts(admin, name).await?;
    // Stored events also outlive their relay after `stop_polling`, and after this command in earlier releases.
    let deleted = describe(UnsentEvents::delete(admin, name).await?);
    if !was_recorded && deleted.is_none() {
        bail!(
            "forget the slot {name}: it is not recorded, or it still exists (run postrider slot drop first)"
        );
    }
    Box::pin(setup::guard::remove(admin, name)).await?;
    let deleted = deleted.map_or_else(String::new, |events| format!("; deleted {events}"));
    print(&format!("slot {name}: forgotten{deleted}\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// Drops or advances the slot if that is `confirmed`, or explains why it cannot. Returns the slot as it was.
async fn change(
    admin: &Admin,
    named: &mut NamedSlot<'_>,
    policy: Policy,
    confirmed: bool,
) -> anyhow::Result<Slot> {
    let step = named.run(policy, confirmed).await?;
    let (name, action) = (named.name, if policy == Policy::Drop { "drop" } else { "advance" });
    let Some(slot) = named.found.take() else {
        if matches!(preflight::source(admin, name).await, Ok(Source::Polling)) {
            bail!(
                "{action} the slot {name}: this relay polls and has no slot; if you want to remove the relay and its \
                 triggers, run: select postrider.stop_polling({})",
                literal(name)
            );
        }
        bail!("{action} the slot {name}: it does not exist");
    };
    let kind = match slot.plugin.as_deref() {
        None => "it is a physical slot".to_owned(),
        Some("pgoutput") => "it is not recorded in postrider.relay".to_owned(),
        Some(plugin) => format!("it uses the plugin {plugin}"),
    };
    let why = match step {
        Step::StandBy(Holder::Reading(pid)) => return Err(Error::Standby { pid: Some(pid) }.into()),
        Step::StandBy(Holder::Blocked { pid, .. }) => format!(
            "a relay (pid {pid}) has read events that are not delivered yet and could be lost; wait until the relay logs \
             the command to run"
        ),
        Step::Stop if slot.elsewhere => format!(
            "it belongs to the database {}; connect to that database to {action} it",
            slot.database.unwrap_or_default()
        ),
        Step::Stop => format!(
            "{kind} and belongs to another consumer; check postgres.slot, or name the slot on the command line if you mean it"
        ),
        _ => {
            if !slot.recorded || slot.plugin.as_deref() != Some("pgoutput") {
                notice(&format!("the slot {name} may belong to another consumer: {kind}"));
            }
            return Ok(slot);
        }
    };
    bail!("{action} the slot {name}: {why}")
}
