//! `postrider identity`: shows and changes what a relay's record belongs to.

pub(crate) mod arguments;

use std::process::ExitCode;

use anyhow::{bail, ensure};
use postrider_config::{Config, ConfigError, build};
use postrider_lookup::broker::with_names;
use postrider_postgres::preflight::Intent;
use postrider_postgres::preflight::identity::{Broker, Identity};
use postrider_postgres::preflight::tables::settings::Recorded;
use postrider_postgres::setup::copy;
use postrider_postgres::{Admin, Source, UnsentEvents, marking};
use postrider_terminal::table::count;
use postrider_terminal::{notice, print};

use self::arguments::IdentityCommand;
use crate::arguments::SlotCreation;
use crate::connection::{check_configuration, connect, connect_to_relay};
use crate::exit::unconfirmed;

/// Runs a subcommand of `postrider identity`. `set_up` creates a relay that skips the existing rows.
pub(crate) async fn identity(
    config: &Config,
    command: &IdentityCommand,
    set_up: impl AsyncFnOnce(Source, SlotCreation) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    match command {
        IdentityCommand::Show => show(config, &connect_to_relay(config, Intent::Read).await?).await,
        IdentityCommand::New { replaces, yes, creation } => {
            Box::pin(renew(config, replaces.as_deref(), *yes, async |source| set_up(source, *creation).await))
                .await
        }
        IdentityCommand::Keep { yes } => record_broker(config, Others::Forget, *yes).await,
        IdentityCommand::Allow { yes } => record_broker(config, Others::Keep, *yes).await,
    }
}

async fn show(config: &Config, admin: &Admin) -> anyhow::Result<ExitCode> {
    let identity = read(admin, &config.postgres.slot).await?;
    print(&format!("identity: {}\n", identity.id.as_deref().unwrap_or("none until postrider init has run")))?;
    if identity.brokers.is_empty() {
        print("broker: none until a relay has connected\n")?;
    }
    for broker in &identity.brokers {
        print(&format!("broker: {broker}\n"))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn read(admin: &Admin, slot: &str) -> anyhow::Result<Identity> {
    let identity = Identity::read(admin, slot).await?;
    ensure!(
        identity.is_recordable,
        "read the identity of the relay {slot}: it is not set up, or its schema is outdated; check postgres.slot, or run postrider init"
    );
    Ok(identity)
}

/// What happens to the recorded brokers other than the configured one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Others {
    Keep,
    Forget,
}

async fn record_broker(config: &Config, others: Others, confirmed: bool) -> anyhow::Result<ExitCode> {
    let (slot, settings) = (&config.postgres.slot, build::publisher(config)?);
    let admin = connect_to_relay(config, Intent::ChangeRelay).await?;
    let mut broker = with_names(&settings, &[]).await;
    if broker.names.is_empty() {
        notice(
            "the broker is unreachable or refuses the login, so it will be recognized only by these addresses",
        );
    }
    let recorded = read(&admin, slot).await?.brokers;
    if others == Others::Keep && recorded.is_empty() {
        bail!("allow a further broker: the relay {slot} has not recorded its own yet; start it first");
    }
    let (same, mut brokers): (Vec<_>, Vec<_>) =
        recorded.into_iter().partition(|other| other.is_same(&broker));
    for other in &same {
        broker.merge(other);
    }
    if others == Others::Forget && !brokers.is_empty() {
        let forgotten: Vec<_> = std::mem::take(&mut brokers).iter().map(Broker::to_string).collect();
        let verb = if confirmed { "will" } else { "would" };
        notice(&format!("a relay {verb} no longer start with {}", forgotten.join(" or with ")));
    }
    if !confirmed {
        return Ok(unconfirmed(&format!(
            "the relay {slot} could then send its unsent events to {broker}; add --yes to confirm"
        )));
    }
    brokers.push(broker);
    Identity::set_brokers(&admin, slot, &brokers).await.map_err(|error| {
        error.if_denied_on(&["relay"], |problem| {
            "use the database login with which you run postrider init".clone_into(&mut problem.why);
            problem.cure.clear();
        })
    })?;
    if others == Others::Forget {
        Recorded::confirm_database(&admin, slot).await?;
    }
    show(config, &admin).await
}

async fn renew(
    config: &Config,
    replaces: Option<&str>,
    confirmed: bool,
    set_up: impl AsyncFnOnce(Source) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    let own = build::target(config)?;
    let name = replaces.unwrap_or(&config.postgres.slot);
    let copied = own.clone().with_slot(name).map_err(|error| ConfigError(error.to_string()))?;
    let (settings, admin) = (build::publisher(config)?, connect(config).await?);
    check_configuration(&admin, &copied, Intent::ChangeRelay).await?;
    let inspection = copy::check(&admin, &copied, &own).await?;
    let broker = with_names(&settings, &[]).await;
    if Identity::read(&admin, name).await?.brokers.iter().any(|recorded| recorded.is_same(&broker)) {
        notice(&format!(
            "{broker} is already recorded, so this may be the original's database or its broker"
        ));
    }
    let UnsentEvents { quarantined, waiting, scheduled } = UnsentEvents::count(&admin, name).await?;
    let lost = format!(
        "its pending events, {} and the records of its consumers",
        count(quarantined + waiting + scheduled, "stored event")
    );
    if !confirmed {
        return Ok(unconfirmed(&format!(
            "the relay {name} at {} would lose {lost}, and then publish only new events to {broker}; add --yes to confirm",
            admin.endpoint()
        )));
    }
    Box::pin(copy::remove(&admin, &copied, &own, &inspection)).await?;
    marking::delete_orphaned_receipts(&admin, name).await?;
    print(&format!("relay {name}: removed, with {lost}\n"))?;
    let source = inspection.source().kind();
    let exit = set_up(source).await.inspect_err(|_| {
        let option = if source == Source::Polling { " --source polling" } else { "" };
        notice(&format!("after fixing the following, continue with: postrider init --existing skip{option}"));
    })?;
    Identity::set_brokers(&admin, own.slot(), &[broker]).await?;
    if !config.consumers.is_empty() {
        notice(
            "check that each consumer's inbox is this installation's own, and then run postrider consumers apply",
        );
    }
    Ok(exit)
}
