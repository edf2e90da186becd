//! Turns the filter options of `find` and `replay` into a query, and maps the rows that it selects.

use std::collections::HashSet;

use postrider_postgres::quarantine::spellings::canonical_uuid;
use postrider_postgres::{Admin, RelayTarget, TableName};
use postrider_relay::{
    AggregateKey, EventRow, Frame, Item, KeyColumns, Mapper, MappingSettings, Message, Position,
    UnmappableRow,
};
use postrider_service::config::{Config, ConfigError, build};
use postrider_service::output::notice;

use crate::queries::events::{EventFilter, OutboxRow};
use crate::{cli, queries};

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

/// The configured relay, with all its tables or only with that of `--table`.
pub(super) fn target(config: &Config, table: Option<&TableName>) -> anyhow::Result<RelayTarget> {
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

/// Evaluates `--since` and `--until`, and prints how they were understood.
pub(super) async fn resolve(
    admin: &Admin,
    target: &RelayTarget,
    args: &cli::EventFilter,
) -> anyhow::Result<EventFilter> {
    let resolve = async |option: &str, time: Option<&cli::Time>| {
        let Some(time) = time else { return Ok(None) };
        let resolved = queries::resolve_time(admin, &time.text, time.ago_s).await?.map_err(|why| {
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

/// The values of `--id` for which no row has been found yet.
#[derive(Default)]
pub(super) struct WantedIds {
    given: Vec<String>,
    found: HashSet<String>,
}

impl WantedIds {
    pub(super) fn new(ids: &[String]) -> Self {
        Self { given: ids.to_vec(), found: HashSet::new() }
    }

    /// Notes the id of a selected row, as PostgreSQL prints it.
    pub(super) fn note(&mut self, id: Option<&str>) {
        if !self.given.is_empty() {
            self.found.extend(id.map(|id| id.trim_end().to_owned()));
        }
    }

    /// The ids that no row has had, in the spelling in which they were given.
    pub(super) fn missing(&self) -> Vec<String> {
        let is_found = |id: &String| {
            let number = id.parse::<i64>().ok().map(|number| number.to_string());
            let spellings = [Some(id.trim_end().to_owned()), canonical_uuid(id), number];
            spellings.iter().flatten().any(|id| self.found.contains(id))
        };
        self.given.iter().filter(|id| !is_found(id)).cloned().collect()
    }
}

/// Maps outbox rows as the relay does.
pub(super) struct RowMapper(Mapper);

impl RowMapper {
    pub(super) fn new(settings: MappingSettings) -> Self {
        Self(Mapper::new(settings))
    }

    /// Makes [`Self::map`] return the keys of these tables' rows.
    pub(super) fn set_key_columns(&mut self, keys: Vec<KeyColumns>) {
        self.0.set_key_columns(keys);
    }

    /// See [`Mapper::redirect`].
    pub(super) fn redirect(
        &self,
        message: Message,
        exchange: &str,
        queue: Option<&str>,
    ) -> Result<Message, UnmappableRow> {
        self.0.redirect(message, exchange, queue)
    }

    /// Returns the row's event, or `None` if the relay would ignore the row.
    pub(super) fn map(
        &mut self,
        row: &OutboxRow,
        position: Position,
        committed_us: i64,
    ) -> anyhow::Result<Option<EventRow>> {
        self.0.set_commit_time(committed_us);
        // The frames describe the table and then insert the row, so the last change is the event.
        let mut item = Item::Description;
        for frame in &row.frames {
            if let Frame::Change(bytes) = frame {
                item = self.0.map_change(bytes, position)?;
            }
        }
        Ok(if let Item::Event(event) = item { Some(event) } else { None })
    }
}
