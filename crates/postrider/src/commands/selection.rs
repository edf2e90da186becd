//! Turns the filter options of `find` and `replay` into a query, and maps the rows that it selects.

use postrider_postgres::internal::{EventFilter, OutboxRow, operator};
use postrider_postgres::{Admin, RelayTarget};
use postrider_relay::internal::{Item, KeyColumns};
use postrider_relay::{AggregateKey, Change, Frame, Mapper, MappingSettings, Position};

use crate::cli;
use crate::config::{Config, ConfigError};
use crate::output::notice;

/// Refuses `--aggregate` if the configuration does not say which events belong to such an aggregate. With
/// `outbox.ordered = false`, only the name `event/ID` is certain to mean one event and not something of the application.
pub(super) fn check_aggregates(config: &Config, keys: &[AggregateKey]) -> Result<(), ConfigError> {
    let unknown =
        keys.iter().map(AggregateKey::parts).find(|(kind, _)| !config.outbox.ordered && *kind != "event");
    unknown.map_or(Ok(()), |(kind, id)| {
        Err(ConfigError(format!(
            "select the events of {kind}/{id}: with outbox.ordered = false, Postrider does not know which events belong to \
             an aggregate; look up their ids in the outbox table, and pass them with --id"
        )))
    })
}

/// Evaluates `--since` and `--until`, and prints how they were understood.
pub(super) async fn resolve(
    admin: &Admin,
    target: &RelayTarget,
    args: &cli::EventFilter,
) -> anyhow::Result<EventFilter> {
    let resolve = async |option: &str, time: Option<&cli::Time>| {
        let Some(time) = time else { return Ok(None) };
        let resolved = operator::resolve_time(admin, &time.text, time.ago_s).await?.map_err(|why| {
            ConfigError(format!(
                "read {option} {:?}: {why}; a valid time is '2026-12-03 10:00 +02:00'",
                time.text
            ))
        })?;
        notice(&format!("{option} is {resolved}"));
        anyhow::Ok(Some(resolved))
    };
    let since = resolve("--since", args.since.as_ref()).await?;
    let until = resolve("--until", args.until.as_ref()).await?;
    if since.is_some() || until.is_some() {
        super::check_event_times(admin, target).await?;
    }
    // The times are in ISO 8601 and UTC, so their first 19 characters can be compared.
    let seconds = |time: &Option<String>| time.as_deref().and_then(|time| time.get(..19)).map(str::to_owned);
    if seconds(&since).zip(seconds(&until)).is_some_and(|(since, until)| since > until) {
        notice("--since is later than --until, so no event matches");
    }
    Ok(EventFilter {
        ids: args.id.clone(),
        aggregates: args.aggregate.clone(),
        types: args.types.clone(),
        since,
        until,
    })
}

/// Maps outbox rows as the relay does.
pub(super) struct RowMapper(Mapper);

impl RowMapper {
    pub(super) fn new(settings: MappingSettings) -> Self {
        let mut mapper = Mapper::new(settings);
        mapper.accept_scheduled_rows();
        Self(mapper)
    }

    /// Makes [`Self::item`] return the keys of these tables' rows.
    pub(super) fn set_key_columns(&mut self, keys: Vec<KeyColumns>) {
        self.0.set_key_columns(keys);
    }

    /// Returns the row's event, and its due time if it is scheduled.
    pub(super) fn map(
        &mut self,
        row: &OutboxRow,
        position: Position,
        committed_us: i64,
    ) -> anyhow::Result<(Change, Option<i64>)> {
        let item = self.item(row, position, committed_us)?;
        let due_us = if let Item::Event(event) = &item { event.due_us } else { None };
        Ok((item.into(), due_us))
    }

    pub(super) fn item(
        &mut self,
        row: &OutboxRow,
        position: Position,
        committed_us: i64,
    ) -> anyhow::Result<Item> {
        self.0.set_commit_time(committed_us);
        // The frames describe the table and then insert the row, so the last change is the event.
        let mut item = Item::Description;
        for frame in &row.frames {
            if let Frame::Change(bytes) = frame {
                item = self.0.map_change(bytes, position)?;
            }
        }
        Ok(item)
    }
}
