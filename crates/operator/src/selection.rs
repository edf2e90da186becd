//! Turns the options that select events into a query.

pub(crate) mod options;

use postrider_config::{Config, ConfigError, build};
use postrider_lookup::events::{EventFilter, resolve_time};
use postrider_postgres::{Admin, RelayTarget, TableName};
use postrider_relay::AggregateKey;
use postrider_terminal::notice;

use self::options::Selector;
use crate::arguments::time::Time;
use crate::connection::check_event_times;

/// Refuses `--aggregate` if the configuration does not say which events belong to such an aggregate. With
/// `outbox.ordered = false`, only the name `event/ID` is certain to mean one event and not something of the application.
pub(crate) fn check_aggregates(config: &Config, keys: &[AggregateKey]) -> Result<(), ConfigError> {
    let unknown =
        keys.iter().map(AggregateKey::parts).find(|(kind, _)| !config.outbox.ordered && *kind != "event");
    unknown.map_or(Ok(()), |(kind, id)| {
        Err(ConfigError(format!(
            "select the events of {kind}/{id}: with outbox.ordered = false, Postrider does not know which events belong to \
             an aggregate; look up their ids in the outbox table, and pass them with --id"
        )))
    })
}

/// The configured relay, with all its tables or only with that of `--table`.
pub(crate) fn target(config: &Config, table: Option<&TableName>) -> anyhow::Result<RelayTarget> {
    let target = build::target(config)?;
    match table {
        None => Ok(target),
        Some(table) if target.tables().contains(table) => {
            Ok(target.for_relay(target.slot(), None, vec![table.clone()]))
        }
        Some(table) => {
            Err(ConfigError(format!("select the table {table}: outbox.table does not list it")).into())
        }
    }
}

/// The filter for the outbox tables.
pub(crate) async fn resolve(
    admin: &Admin,
    target: &RelayTarget,
    args: &Selector,
) -> anyhow::Result<EventFilter> {
    let (since, until) = resolve_period(admin, args).await?;
    if since.is_some() || until.is_some() {
        check_event_times(admin, target).await?;
    }
    Ok(EventFilter {
        ids: args.id.clone(),
        aggregates: args.aggregate.clone(),
        types: args.types.clone(),
        since,
        until,
    })
}

/// Evaluates the time of an option, and prints how it was understood.
pub(crate) async fn resolve_option(
    admin: &Admin,
    option: &str,
    time: Option<&Time>,
) -> anyhow::Result<Option<String>> {
    let Some(time) = time else { return Ok(None) };
    let resolved = resolve_time(admin, &time.text, time.ago_s).await?.map_err(|why| {
        ConfigError(format!(
            "read {option} {:?}: {why}; a valid time is '2026-12-03 10:00 +02:00'",
            time.text
        ))
    })?;
    notice(&format!("{option} is {resolved}"));
    Ok(Some(resolved))
}

/// Evaluates `--since` and `--until`, and prints how they were understood.
pub(crate) async fn resolve_period(
    admin: &Admin,
    args: &Selector,
) -> anyhow::Result<(Option<String>, Option<String>)> {
    let since = resolve_option(admin, "--since", args.since.as_ref()).await?;
    let until = resolve_option(admin, "--until", args.until.as_ref()).await?;
    // The times are in ISO 8601 and UTC, so their first 19 characters can be compared.
    let seconds = |time: &Option<String>| time.as_deref().and_then(|time| time.get(..19)).map(str::to_owned);
    if seconds(&since).zip(seconds(&until)).is_some_and(|(since, until)| since > until) {
        notice("--since is later than --until, so no event matches");
    }
    Ok((since, until))
}
