//! Reads what the plan of `consumers apply` depends on. It changes nothing.

use anyhow::Context as _;
use postrider_config::{Config, ConfigError, Consumer};
use postrider_lookup::consumers::bindings::bound_patterns;
use postrider_lookup::consumers::description;
use postrider_lookup::events::{read_time_us, resolve_time};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, RelayTarget, consumers, preflight};
use postrider_rabbitmq::{Declaration, Settings, TopologyObject};

use super::arguments::ApplyArgs;
use super::plan::{Facts, Routing, Section, Since};
use super::{permissions, set_up_failed};
use crate::arguments::time::Time;
use crate::queues;

pub(super) async fn read(
    admin: &Admin,
    config: &Config,
    target: &RelayTarget,
    args: &ApplyArgs,
    found: &permissions::Found,
) -> anyhow::Result<Facts> {
    let is_described = |name: &str| config.consumers.iter().any(|consumer| consumer.name == name);
    let mut named =
        args.since.iter().map(|(name, _)| name).chain(args.excuse_before.iter().map(|(name, _)| name));
    if let Some(name) = named.find(|name| !is_described(name)) {
        return Err(
            ConfigError(format!("set the start of {name:?}: no [[consumer]] section has that name")).into()
        );
    }
    let (mut sections, mut asks_api) = (Vec::new(), true);
    for consumer in &config.consumers {
        let wanted = description(consumer);
        let record = consumers::load(admin, target.slot(), &wanted).await?;
        let since = match args.since.iter().rfind(|(name, _)| *name == consumer.name) {
            Some((_, Some(time))) => Some(Since::Time(past_us(admin, "--since", time).await?)),
            Some((_, None)) => Some(Since::All),
            None => None,
        };
        let excuse_before_us = match args.excuse_before.iter().rfind(|(name, _)| *name == consumer.name) {
            Some((_, time)) => Some(past_us(admin, "--excuse-before", time).await?),
            None => None,
        };
        let (has_queue, missing) = if found.vhost_exists == Some(false) {
            super::topology(config, &found.broker, consumer, &record.owner)?;
            (false, consumer.queues().iter().map(|name| format!("queue {name:?}")).collect())
        } else {
            let objects =
                Box::pin(read_objects(config, &found.broker, consumer, &record.owner, args.dry_run));
            objects.await.with_context(|| set_up_failed(consumer))?
        };
        let mut unbound = Vec::new();
        if has_queue && asks_api {
            match Box::pin(bound_patterns(config, consumer, &record.owner)).await {
                Some(bound) => unbound.extend(consumer.bind.iter().filter(|it| !bound.contains(it)).cloned()),
                None => asks_api = false,
            }
        }
        let history = consumer.history;
        sections.push(Section {
            wanted,
            history,
            record,
            has_queue,
            missing,
            unbound,
            since,
            excuse_before_us,
        });
    }
    let mut undescribed = consumers::recorded(admin, target.slot()).await?;
    undescribed.retain(|record| !is_described(&record.description.name));
    Ok(Facts { routing: routing(config), has_past: has_past(admin, target).await?, sections, undescribed })
}

pub(super) fn routing(config: &Config) -> Routing {
    Routing {
        exchange: config.rabbitmq.fixed_exchange().to_owned(),
        optional_keys: config.rabbitmq.optional_keys.clone(),
    }
}

/// Returns whether the consumer has a queue, and names the objects that it lacks. Fails if they cannot be declared.
async fn read_objects(
    config: &Config,
    broker: &Settings,
    consumer: &Consumer,
    owner: &str,
    dry_run: bool,
) -> anyhow::Result<(bool, Vec<String>)> {
    let (settings, topology) = super::topology(config, broker, consumer, owner)?;
    // A real run prints the notices when it declares the queues.
    let declarations = if dry_run {
        queues::declare(&settings, &topology, true).await?
    } else {
        queues::check(&settings, &topology).await?
    };
    let has_queue = declarations.iter().any(|declaration| {
        matches!(
            declaration,
            Declaration { object: TopologyObject::Queue { parking: Some(_), .. }, existed: Some(true) }
        )
    });
    let missing = declarations.iter().filter(|declaration| declaration.existed == Some(false));
    Ok((has_queue, missing.map(|declaration| declaration.object.to_string()).collect()))
}

/// See [`Facts::has_past`]. The rows of an unfinished backfill are still to be sent.
pub(super) async fn has_past(admin: &Admin, target: &RelayTarget) -> anyhow::Result<bool> {
    if preflight::inspect(admin, target).await?.check_backfill_done(target).is_err() {
        return Ok(false);
    }
    for table in target.tables() {
        if admin
            .exists("look for events", Operation::Operate, &format!("select from {table} limit 1"), &[])
            .await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The database's time, in microseconds since the Unix epoch.
pub(super) async fn now_us(admin: &Admin) -> anyhow::Result<i64> {
    read_time_us(admin, Some("now")).await?.context("read the database's time")
}

/// A start in the future would excuse events that have not been written yet.
async fn past_us(admin: &Admin, option: &str, time: &Time) -> anyhow::Result<i64> {
    let refusal = |why: &str| ConfigError(format!("read {option}: {why}"));
    let resolved = resolve_time(admin, &time.text, time.ago_s).await?.map_err(|why| refusal(&why))?;
    match read_time_us(admin, Some(&resolved)).await? {
        Some(us) if us <= now_us(admin).await? => Ok(us),
        _ => Err(refusal(&format!("{resolved} is not a time in the past")).into()),
    }
}
