//! Keeps a copy of an outbox, such as that of a staging system, away from the inboxes and queues of the original's consumers.
//!
//! Until `postrider identity new` has run, a copy has the original's identity. It then differs in its broker, or in that no relay
//! has run there. Afterwards, it has an identity that the inbox does not record. An inbox in the outbox's own database is copied
//! with it, and needs no check.

use postrider_config::{Config, Consumer, InboxLocation, build};
use postrider_postgres::preflight::identity::Identity;
use postrider_postgres::preflight::served_outboxes::{self, ServedOutbox};
use postrider_postgres::preflight::tables::settings::Recorded;
use postrider_postgres::{Admin, Error, FatalProblem, Reason, preflight};
use postrider_terminal::notice;

use crate::broker::check_broker;

/// The name of the difference for `--accept-difference`.
const KEY: &str = "consumer.inbox";

/// Fails if the inbox may belong to another installation. It changes nothing, and the inbox need not be installed.
pub async fn check(config: &Config, consumer: &Consumer, outbox: &Admin, inbox: &Admin) -> Result<(), Error> {
    if !matches!(consumer.inbox, InboxLocation::Other(_)) {
        return Ok(());
    }
    Box::pin(check_broker(config, outbox)).await?;
    if config.accepts_difference(KEY) {
        return Ok(());
    }
    let (slot, name) = (&config.postgres.slot, &consumer.name);
    let identity = Identity::read(outbox, slot).await?;
    let served = served_outboxes::read(inbox, name).await?;
    if served.is_empty() || served.iter().any(|served| Some(&served.identity) == identity.id.as_ref()) {
        return Ok(());
    }
    let what = format!(
        "the inbox of the consumer {name:?} in the database {} serves the outbox {}, but this outbox {}",
        inbox.server().database(),
        describe(&served),
        identity.id.map_or_else(|| "has no identity yet".to_owned(), |id| format!("is {id}"))
    );
    let why = format!(
        "if this is another installation, such as staging, give the consumer an inbox of its own. Only if that inbox is meant \
         to serve this outbox too, run postrider consumers apply --accept-difference {KEY}"
    );
    Err(FatalProblem::new(Reason::Consumers, what, why).into())
}

fn describe(served: &[ServedOutbox]) -> String {
    let one = |it: &ServedOutbox| {
        format!("{} (the relay {} of the database {})", it.identity, it.relay, it.database)
    };
    served.iter().map(one).collect::<Vec<_>>().join(" and ")
}

/// Fails if the outbox may be a copy that was given the original's broker. Call it in addition to [`check`] before changing an
/// inbox's rows. Reading does not need it, so the inboxes can be examined while no relay runs.
pub async fn check_original(config: &Config, consumer: &Consumer, outbox: &Admin) -> Result<(), Error> {
    if !matches!(consumer.inbox, InboxLocation::Other(_)) {
        return Ok(());
    }
    refuse_copy(config, outbox, &format!("the inbox of the consumer {:?}", consumer.name)).await
}

/// Fails if the outbox may be a copy, and the queue whose bindings are about to change may therefore be the original's.
pub async fn check_queue(config: &Config, queue: &str, outbox: &Admin) -> Result<(), Error> {
    refuse_copy(config, outbox, &format!("the queue {queue:?}")).await
}

async fn refuse_copy(config: &Config, outbox: &Admin, place: &str) -> Result<(), Error> {
    if config.runs_relay || config.accepts_difference(KEY) {
        return Ok(());
    }
    let Some(sign) = Box::pin(sign_of_copy(config, outbox)).await? else { return Ok(()) };
    let what = format!(
        "the database {} may be a copy, and {place} that of the original",
        outbox.server().database()
    );
    let why = format!(
        "{sign}. If it is a copy, give it a broker and inboxes of its own, and run `postrider identity new --yes`. If it is the \
         original, start the relay or add --accept-difference {KEY}; after a restore and `postrider init`, \
         `postrider identity keep --yes` also confirms it"
    );
    Err(FatalProblem::new(Reason::Consumers, what, why).into())
}

/// Says why the outbox may be a copy, or returns `None` if a relay has shown that it is the original.
async fn sign_of_copy(config: &Config, outbox: &Admin) -> Result<Option<&'static str>, Error> {
    if !preflight::has_own_table(outbox, "consumer").await? {
        return Ok(None);
    }
    let slot = &config.postgres.slot;
    let recorded = Recorded::read(outbox, slot).await?;
    if !recorded.has_moved {
        return Ok(None);
    }
    if !recorded.is_earlier_release {
        return Ok(Some("no relay has run in that database since it was copied, restored or restarted"));
    }
    // Helm runs `consumers apply` beside the previous release's relay. A recent dump can have that relay's lease.
    let target = build::target(config).map_err(|error| Error::outage("look for a relay", error))?;
    let is_running = preflight::inspect(outbox, &target).await?.has_running_relay()
        && !preflight::is_restored(outbox, slot).await?;
    Ok((!is_running).then_some("no relay is running, and one of release 0.14 does not record its database"))
}

/// Records in an installed inbox that it serves this outbox. Call [`check`] first.
pub async fn record(
    config: &Config,
    consumer: &Consumer,
    outbox: &Admin,
    inbox: &Admin,
) -> Result<(), Error> {
    let (slot, name) = (&config.postgres.slot, &consumer.name);
    let (InboxLocation::Other(_), Some(identity)) = (&consumer.inbox, Identity::read(outbox, slot).await?.id)
    else {
        return Ok(());
    };
    let served = served_outboxes::read(inbox, name).await?;
    if served.iter().any(|served| served.identity == identity) {
        return Ok(());
    }
    let database = outbox.server().database().to_owned();
    match served_outboxes::add(inbox, name, &ServedOutbox { identity, relay: slot.clone(), database }).await {
        Ok(()) if served.is_empty() => {}
        Ok(()) => notice(&format!(
            "the inbox of the consumer {name:?} now serves this outbox in addition to {}",
            describe(&served)
        )),
        Err(Error::Stop(problem)) if problem.reason == Reason::Rights => notice(&format!(
            "the inbox of the consumer {name:?} does not record this outbox, because the login may not write to \
             postrider.inbox_outbox; run postrider consumers apply as the inbox's owner"
        )),
        Err(error) => return Err(error),
    }
    Ok(())
}
