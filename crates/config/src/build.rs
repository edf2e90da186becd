//! Builds the settings of the relay, PostgreSQL and RabbitMQ crates from the configuration.

use std::time::Duration;

use postrider_postgres::outbox_table::WHOLE_ROW_BYTES;
use postrider_postgres::preflight::tables::{Listed, Route};
use postrider_postgres::{FatalProblem, Reason, RelayTarget, Retention, Server, TableName, Unchecked, Uuids};
use postrider_rabbitmq::Endpoint;
use postrider_relay as relay;
use postrider_relay::{CONTENT_ENCODING, REPLY_TO};

use crate::{
    Config, ConfigError, ExtraRoute, Message, MessageFormat, SecretUrl, TableRoute, recorded, split_type_name,
};

/// Returns the PostgreSQL connection settings.
pub fn server(config: &Config) -> Result<Server, ConfigError> {
    let url =
        config.postgres.url.as_ref().ok_or_else(|| missing("postgres.url", "POSTRIDER_POSTGRES_URL"))?;
    let server = Server::parse(url.expose()).map_err(|e| ConfigError(format!("read postgres.url: {e}")))?;
    Ok(match &config.postgres.password {
        Some(password) => server.with_password(password.clone()),
        None => server,
    })
}

/// Returns the slot, publication and tables that the relay reads, with the columns it requires.
pub fn target(config: &Config) -> Result<RelayTarget, ConfigError> {
    let postgres = &config.postgres;
    let mut target = RelayTarget::new(&postgres.slot, &postgres.publication, config.outbox.table.clone())
        .map_err(|e| ConfigError(e.to_string()))?;
    let (outbox, mapping) = (&config.outbox, mapping(config));
    target.marking = outbox.marking();
    target.reads_messages = !outbox.message_prefix.is_empty();
    target.further_marks = outbox.further_marks();
    target.columns =
        mapping.required_columns().into_iter().chain(target.marked_columns()).map(str::to_owned).collect();
    target.mapped_columns = mapping.mapped_columns().map(str::to_owned).collect();
    target.mapping = outbox.columns();
    target.id_column.clone_from(&outbox.names.id);
    target.payload.clone_from(&outbox.names.payload);
    outbox.due_column().unwrap_or_default().clone_into(&mut target.due);
    target.has_no_due_time = target.due != outbox.due;
    target.filters = outbox.filters().map(|(column, text)| (column.to_owned(), text.to_owned())).collect();
    target.layout.clone_from(&outbox.layout);
    target.framework_filter.clone_from(&outbox.framework_filter);
    let routes = std::iter::once(config).chain(config.routes.iter().map(|route| &route.config));
    target.message_ids = routes.map(|route| route.message.id.clone()).collect();
    target.uuids = uuids(config);
    target.archive.clone_from(&config.prune.archive_table);
    target.message_bytes_max = mapping.message_bytes_max;
    target.row_bytes_max = row_bytes_max(config);
    Ok(target)
}

/// The most that is read of one outbox row.
pub fn row_bytes_max(config: &Config) -> usize {
    // The text of a `bytea` value has twice its size.
    let legal_row_bytes = 2 * mapping(config).message_bytes_max + (4 << 20);
    config.limits.in_flight_bytes.max(legal_row_bytes).max(WHOLE_ROW_BYTES)
}

/// Returns the requirement that ids be UUIDs, if a preset imposes it.
fn uuids(config: &Config) -> Option<Uuids> {
    let main = config.message.uuid_preset.map(|preset| format!("message.preset = {preset}"));
    let of_route = |route: &ExtraRoute| {
        Some(format!("a [[route]] with message.preset = {}", route.config.message.uuid_preset?))
    };
    let wanted_by = main.or_else(|| config.routes.iter().find_map(of_route))?;
    Some(Uuids { column: config.outbox.names.id.clone(), wanted_by })
}

/// Returns the settings for pruning the outbox.
pub fn retention(config: &Config, older_than: Duration) -> Retention {
    Retention {
        older_than,
        kept_from_us: None,
        unchecked: Unchecked::default(),
        id: config.outbox.names.id.clone(),
        occurred_at: config.outbox.names.occurred_at.clone(),
    }
}

/// The longest delay between attempts to connect to the broker.
const RECONNECT_MAX: Duration = Duration::from_secs(5);

/// Returns the RabbitMQ connection and publisher settings.
pub fn publisher(config: &Config) -> Result<postrider_rabbitmq::Settings, ConfigError> {
    let rabbitmq = &config.rabbitmq;
    if rabbitmq.brokers().is_empty() {
        return Err(missing("rabbitmq.url", "POSTRIDER_RABBITMQ_URL"));
    }
    let endpoint = |url: &SecretUrl| {
        let endpoint =
            Endpoint::parse(url.expose()).map_err(|e| ConfigError(format!("read rabbitmq.url: {e}")))?;
        Ok(match &rabbitmq.password {
            Some(password) => endpoint.with_password(password.clone()),
            None => endpoint,
        })
    };
    let endpoints = rabbitmq.brokers().iter().map(endpoint).collect::<Result<_, ConfigError>>()?;
    let retry = &config.retry;
    Ok(postrider_rabbitmq::Settings {
        exchange: rabbitmq.fixed_exchange().to_owned(),
        exchange_type: rabbitmq.exchange_type.clone(),
        declare: rabbitmq.declare,
        lanes: rabbitmq.lanes,
        confirm_timeout: rabbitmq.confirm_timeout,
        heartbeat: rabbitmq.heartbeat,
        // Reconnect quickly even if `retry.max_ms` allows long delays between attempts of an event.
        backoff: postrider_rabbitmq::Backoff {
            max: retry.max.min(RECONNECT_MAX),
            first: retry.first.min(RECONNECT_MAX),
            jitter: retry.jitter,
        },
        seed: fastrand::u64(..),
        connection_name: format!("postrider {}", config.postgres.slot),
        ..postrider_rabbitmq::Settings::new(endpoints)
    })
}

/// Returns the settings of the relay's state machine. `tracing` says whether traces are exported.
pub fn relay(config: &Config, tracing: bool) -> relay::Settings {
    let (rabbitmq, limits, retry) = (&config.rabbitmq, &config.limits, &config.retry);
    relay::Settings {
        mapping: mapping(config),
        lanes: rabbitmq.lanes,
        extra_lanes: rabbitmq.extra_lanes,
        window_events: rabbitmq.window_events,
        events_per_key: rabbitmq.events_per_key,
        in_flight_events: limits.in_flight_events,
        in_flight_bytes: limits.in_flight_bytes,
        spill_bytes: limits.spill_bytes,
        events_per_second: limits.events_per_second,
        slot: config.postgres.slot.clone(),
        backoff: relay::Backoff { first: retry.first, max: retry.max, jitter: retry.jitter },
        attempts: retry.attempts,
        scope: config.quarantine.scope,
        unrouted: config.quarantine.unrouted,
        optional_keys: rabbitmq.optional_keys.clone(),
        burst_events: config.quarantine.burst_events,
        auto_retry: config.quarantine.auto_retry,
        retention: config.quarantine.retention,
        report_every: config.postgres.report_every,
        tracing,
        seed: fastrand::u64(..),
    }
}

/// Returns the settings that map outbox rows to messages.
pub fn mapping(config: &Config) -> relay::MappingSettings {
    let Config { outbox, message, rabbitmq, .. } = config;
    let route = |TableRoute { table, exchange, routing_key }| relay::TableRoute {
        table: relation(&table),
        exchange,
        routing_key,
    };
    let source = message.source.clone();
    relay::MappingSettings {
        tables: outbox.table.iter().map(relation).collect(),
        message_prefix: Some(&*outbox.message_prefix).filter(|prefix| !prefix.is_empty()).map(Box::from),
        canary: config.canary.every.map(|_| canary(config).into()),
        columns: outbox.columns(),
        extras: outbox.extras(),
        only: outbox.only(),
        due: outbox.due(),
        exchange: rabbitmq.exchange.clone(),
        routing_key: rabbitmq.routing_key.clone(),
        routes: rabbitmq.routes.iter().cloned().map(route).collect(),
        format: match message.format {
            MessageFormat::Raw => relay::Format::Raw,
            MessageFormat::JsonString => relay::Format::JsonString,
            MessageFormat::Envelope => relay::Format::Envelope,
            MessageFormat::CloudEventsBinary => relay::Format::CloudEventsBinary {
                source,
                prefix: message.cloudevents_prefix.as_str().into(),
            },
            MessageFormat::CloudEventsStructured => relay::Format::CloudEventsStructured { source },
            MessageFormat::Template => relay::Format::Template(message.body.clone()),
        },
        shape: properties(message),
        message_bytes_max: rabbitmq.message_bytes_max,
        further: config.routes.iter().map(extra_route).collect(),
        ..relay::MappingSettings::default()
    }
}

/// Returns what the database records about the configured tables and settings.
pub fn listed_tables(config: &Config) -> Listed {
    let route_of = |table: &TableName| {
        let text = |template: &Option<relay::Template>| template.as_ref().map(ToString::to_string);
        let own = config.rabbitmq.routes.iter().find(|route| route.table == *table);
        own.map(|route| Route { exchange: text(&route.exchange), routing_key: text(&route.routing_key) })
    };
    let tables = config.outbox.table.iter().map(|table| (table.clone(), route_of(table).unwrap_or_default()));
    Listed::new(tables, recorded::mapping(&config.recorded), config.recorded.clone(), config.runs_relay)
}

fn extra_route(route: &ExtraRoute) -> relay::ExtraRoute {
    relay::ExtraRoute {
        events: route.events.iter().map(|pattern| pattern.as_str().into()).collect(),
        instead: route.instead,
        mapping: mapping(&route.config),
    }
}

/// Returns the templates for the message properties and headers.
fn properties(message: &Message) -> relay::Shape {
    let type_names = message.type_names.iter().filter_map(|text| split_type_name(text));
    let reserved = [(REPLY_TO, &message.reply_to), (CONTENT_ENCODING, &message.content_encoding)]
        .into_iter()
        .filter(|(_, template)| template.constant() != Some(""))
        .map(|(name, template)| relay::HeaderTemplate {
            name: name.into(),
            kind: relay::HeaderKind::Text,
            value: template.clone(),
        });
    relay::Shape {
        message_id: message.id.clone(),
        event_type: message.event_type.clone(),
        correlation_id: message.correlation_id.clone(),
        priority: message.priority.clone(),
        expiration: message.expiration.clone(),
        content_type: Some(&*message.content_type).filter(|text| !text.is_empty()).map(Box::from),
        own_headers: message.own_headers,
        text_headers: message.text_headers,
        flat_headers: message.flat_headers,
        headers: message.headers.iter().cloned().chain(reserved).collect(),
        type_names: type_names.map(|(event_type, name)| (event_type.into(), name.into())).collect(),
        type_name: message.type_name.clone(),
    }
}

/// Returns the name used both as the canary's logical message prefix and as its queue.
pub fn canary(config: &Config) -> String {
    format!("postrider.canary.{}", config.postgres.slot)
}

fn relation(table: &TableName) -> relay::RelationName {
    relay::RelationName::new(&table.schema, &table.table)
}

fn missing(key: &str, variable: &str) -> ConfigError {
    ConfigError(format!(
        "find {key}: it has no default; set {variable}, or {key} in the configuration file. A file is read only if \
         --config or POSTRIDER_CONFIG names it; for the Debian package, pass --config /etc/postrider/postrider.toml"
    ))
}

/// Fails if a configured feature cannot work with the polling source.
pub fn check_polling(config: &Config) -> Result<(), FatalProblem> {
    let (key, off) = if !config.outbox.message_prefix.is_empty() {
        ("outbox.message_prefix", "\"\"")
    } else if config.canary.every.is_some() {
        ("canary.every_s", "0")
    } else {
        return Ok(());
    };
    Err(FatalProblem {
        reason: Reason::WalLevel,
        what: format!("{key} cannot be used with polling"),
        why: "it relies on logical decoding messages, which exist only in the WAL; turn it off, or use \
              postrider init --source wal"
            .to_owned(),
        cure: vec![format!("set {key} = {off}")],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Sources;

    /// Panic messages print values with `Debug`.
    #[test]
    fn debug_output_contains_no_password() {
        let variables = [
            ("POSTRIDER_POSTGRES_URL", "postgres://a:hunter2@b/c?password=hunter2"),
            ("POSTRIDER_RABBITMQ_URLS", "amqp://a:hunter2@b,amqps://a:hunter2@c"),
            ("POSTRIDER_RABBITMQ_MANAGEMENT_URL", "http://a:hunter2@b"),
        ];
        let variables = variables.map(|(name, value)| (name.into(), value.into())).to_vec();
        let loaded = Sources { variables, ..Sources::default() }.load().expect("load");
        let config = &loaded.config;
        let text = format!(
            "{loaded:?}{:?}{:?}{:?}{:?}",
            server(config).expect("a server"),
            target(config).expect("a target"),
            publisher(config).expect("a broker"),
            relay(config, false),
        );
        assert!(!text.contains("hunter2") && text.contains("***"), "{text}");
    }
}
